package credentials_test

import (
	"cmp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// TestCompare edits a binding under which two services reach a.example and *.b.example, the first through a gateway.
func TestCompare(t *testing.T) {
	bound := func() policy.Binding {
		return policy.Binding{
			Type: spec.CredentialAWS, Source: spec.SourceSet, Hosts: []string{"*.b.example", "a.example", "unused.example"}, Use: policy.BoundUse{AWSService: "s3"},
			Routes: []policy.BoundRoute{{Hosts: []string{"a.example"}, Ports: []uint32{443}, Via: "shop/out"}, {Hosts: []string{"*.b.example"}, Ports: []uint32{443}}},
		}
	}
	add := func(host string) func(*policy.Binding) {
		return func(b *policy.Binding) {
			b.Hosts, b.Routes[1].Hosts = append(b.Hosts, host), append(b.Routes[1].Hosts, host)
		}
	}
	const suspended = "suspended"
	for name, c := range map[string]struct {
		edit func(*policy.Binding)
		want string // the unbound hosts
	}{
		"a removed host":               {func(b *policy.Binding) { b.Hosts, b.Routes = b.Hosts[1:], b.Routes[:1] }, ""},
		"a host below the wildcard":    {add("x.b.example"), ""},
		"an added host":                {add("c.example"), "c.example"},
		"a wider wildcard":             {add("*.example"), "*.example"},
		"a host without a service":     {func(b *policy.Binding) { b.Hosts = append(b.Hosts, "c.example") }, "c.example"},
		"one service's port":           {func(b *policy.Binding) { b.Routes[1].Ports = []uint32{443, 8443} }, "*.b.example"},
		"one service's CA":             {func(b *policy.Binding) { b.Routes[1].CAs = []string{"private"} }, "*.b.example"},
		"a bypassed gateway":           {func(b *policy.Binding) { b.Routes[0].Via = "" }, "a.example"},
		"no TLS for a host not in use": {func(b *policy.Binding) { b.Routes[1].Hosts, b.Routes[1].Plaintext = b.Hosts[2:], true }, "unused.example"},
		"no TLS for any service":       {func(b *policy.Binding) { b.Routes[0].Plaintext, b.Routes[1].Plaintext = true, true }, suspended},
		"only other hosts":             {func(b *policy.Binding) { b.Hosts, b.Routes = []string{"c.example"}, nil }, suspended},
		"a host and another setting":   {func(b *policy.Binding) { add("c.example")(b); b.Use.AWSRegion = "eu-west-1" }, suspended},
		"the source":                   {func(b *policy.Binding) { b.Source = "vault kv/a" }, suspended},
		"the type":                     {func(b *policy.Binding) { b.Type = spec.CredentialHeader }, suspended},
		"the token URL":                {func(b *policy.Binding) { b.TokenURL = "https://c.example" }, suspended},
		"the issuer":                   {func(b *policy.Binding) { b.Issuers = []string{"https://c.example"} }, suspended},
	} {
		next := bound()
		c.edit(&next)
		f := credentials.Compare(credentials.EncodeBinding(bound()), next)
		got := strings.Join(f.Unbound, " ")
		if f.Suspended {
			got += suspended
		}
		if got != c.want || (f.Reason == "") != (c.want == "") {
			t.Errorf("%s: got %q because %s, want %q", name, got, cmp.Or(f.Reason, "of nothing"), c.want)
		}
	}
	if !credentials.Compare([]byte("damaged"), bound()).Suspended {
		t.Error("a value with an unreadable binding is not suspended")
	}
}

// TestCompleteBinding checks that only a value without a stored use gets one, and only from a Credential of its type.
func TestCompleteBinding(t *testing.T) {
	current := policy.Binding{Type: spec.CredentialHeader, Hosts: []string{"b.example"}, Use: policy.BoundUse{Header: "x-key"}}
	for _, c := range []struct{ kind, header, want string }{
		{spec.CredentialHeader, "", "x-key"}, {spec.CredentialHeader, "x-old", "x-old"}, {spec.CredentialCertificate, "", ""},
	} {
		b := policy.Binding{Type: c.kind, Hosts: []string{"a.example"}, Use: policy.BoundUse{Header: c.header}}
		got := credentials.CompleteBinding(&logv1.CredentialValue{Binding: credentials.EncodeBinding(b)}, current)
		if b.Use.Header = c.want; !slices.Equal(got, credentials.EncodeBinding(b)) {
			t.Errorf("%v: got %s, want the header %q", c, got, c.want)
		}
	}
}
