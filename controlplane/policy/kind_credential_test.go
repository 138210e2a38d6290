package policy

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestBindingExceededBy(t *testing.T) {
	route := func(host string, port uint32, edit func(*BoundRoute)) BoundRoute {
		r := BoundRoute{Hosts: []string{host}, Ports: []uint32{port}}
		if edit != nil {
			edit(&r)
		}
		return r
	}
	of := func(routes ...BoundRoute) Binding {
		return Binding{Type: "aws", Source: "set", Hosts: []string{"*.s3.example", "a.example", "b.example"}, Routes: routes}
	}
	with := func(edit func(*Binding)) Binding {
		b := of()
		edit(&b)
		return b
	}
	cas := func(list ...string) func(*BoundRoute) { return func(r *BoundRoute) { r.CAs = list } }
	via := func(name string) func(*BoundRoute) { return func(r *BoundRoute) { r.Via = name } }
	plain := func(r *BoundRoute) { r.Plaintext = true }
	a := func(edit func(*BoundRoute)) BoundRoute { return route("a.example", 443, edit) }
	for name, c := range map[string]struct {
		bound, next Binding
		want        string
	}{
		"the same":                   {of(a(nil)), of(a(nil)), ""},
		"no service":                 {of(a(nil)), of(), ""},
		"fewer hosts":                {of(), with(func(b *Binding) { b.Hosts = []string{"*.eu.s3.example"} }), ""},
		"first service":              {of(), of(route("x.s3.example", 8443, nil)), ""},
		"a listed host":              {of(a(plain)), of(route("b.example", 443, nil)), ""},
		"a gateway":                  {of(a(nil)), of(a(via("edge/out"))), ""},
		"one CA less":                {of(a(cas("1", "2"))), of(a(cas("2"))), ""},
		"TLS":                        {of(a(plain)), of(a(cas("1"))), ""},
		"another type":               {of(), with(func(b *Binding) { b.Type = "header" }), "the type"},
		"another source":             {of(), with(func(b *Binding) { b.Source = "vault a" }), "the source"},
		"another token URL":          {of(), with(func(b *Binding) { b.TokenURL = "https://c.example" }), "the token URL"},
		"a token CA":                 {of(), with(func(b *Binding) { b.TokenCAs = []string{"1"} }), "token endpoint"},
		"another host":               {of(), with(func(b *Binding) { b.Hosts = []string{"s3.example"} }), "host s3.example"},
		"a host with the same end":   {of(), of(route("xs3.example", 443, nil)), "host xs3.example"},
		"another port":               {of(a(nil)), of(route("a.example", 8443, nil)), "port 8443"},
		"a private CA":               {of(a(nil)), of(a(cas("1"))), "other CAs"},
		"a first service with a CA":  {of(), of(a(cas("1"))), "other CAs"},
		"one CA more":                {of(a(cas("1"))), of(a(cas("1", "2"))), "other CAs"},
		"public roots":               {of(a(cas("1"))), of(a(nil)), "other CAs"},
		"no TLS":                     {of(a(nil)), of(a(plain)), "TLS is disabled"},
		"no TLS, like another host":  {of(a(plain)), of(route("b.example", 443, plain)), "TLS is disabled"},
		"no TLS, like another port":  {of(a(nil), route("a.example", 80, plain)), of(a(plain)), "TLS is disabled"},
		"no gateway":                 {of(a(via("edge/out"))), of(a(nil)), "bypass the gateway edge/out"},
		"another gateway":            {of(a(via("edge/out"))), of(a(via("shop/out"))), "bypass"},
		"a listed host, not through": {of(a(via("edge/out"))), of(a(via("edge/out")), route("b.example", 443, nil)), "bypass"},
	} {
		if got := c.bound.ExceededBy(c.next); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestCredentialHolders(t *testing.T) {
	var text strings.Builder
	add := func(kind, name, content string) {
		namespace, name, _ := strings.Cut(name, "/")
		fmt.Fprintf(&text, "---\napiVersion: %s\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", spec.APIVersion, kind, namespace, name, content)
	}
	for _, w := range []string{"shop/web", "shop/blocked", "shop/shadow", "shop/expired", "shop/remote", "bank/teller"} {
		add("Workload", w, "{}")
	}
	add("EdgeGateway", "edge/out", "{egress: {namespaces: [shop]}}")
	add("Credential", "shop/pay", "{hosts: [a.example, b.example], header: {name: x-key}}")
	add("Service", "shop/pay", "{external: {hosts: [a.example], port: 443, credential: pay}}")
	add("Service", "shop/far", "{external: {hosts: [b.example], port: 443, credential: pay, via: edge/out}}")
	add("Service", "bank/own", "{external: {hosts: [a.example], port: 443}}")
	add("Grant", "shop/pay", "{from: {workloads: [web, blocked, bank/teller]}, to: {services: [pay], methods: [GET]}}")
	add("Grant", "bank/own", "{from: {workloads: [teller]}, to: {services: [own], methods: [GET]}}") // takes over the host
	add("Grant", "shop/shadow", "{mode: shadow, from: {workloads: [shadow]}, to: {services: [pay], methods: [GET]}}")
	add("Grant", "shop/expired", `{until: "2020-01-01T00:00:00Z", from: {workloads: [expired]}, to: {services: [pay], methods: [GET]}}`)
	add("Grant", "shop/far", `{until: "2031-01-01T00:00:00Z", from: {workloads: [remote]}, to: {services: [far], methods: [GET]}}`)
	add("Block", "shop/b", `{workloads: [blocked], reason: r, until: "2031-01-01T00:00:00Z"}`)
	docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(text.String())}})
	if problems = append(problems, spec.Check(docs, "shop.example")...); len(problems) > 0 {
		t.Fatal(problems)
	}
	ix, pay := New("shop.example", docs), spec.Ref{Namespace: "shop", Name: "pay"}
	for year, want := range map[int]string{
		2030: "users [shop/remote shop/web], holders [edge/out shop/web]",
		2032: "users [shop/blocked shop/web], holders [shop/blocked shop/web]",
	} {
		now := time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC)
		holders := ix.CredentialHolders(pay, now)
		if got := fmt.Sprintf("users %v, holders %v", ix.CredentialUsers(pay, now), holders); got != want {
			t.Errorf("%d: got %s, want %s", year, got, want)
		}
		ix.WorkloadsAndGateways(func(w *Workload) bool {
			if needs := ix.CredentialNeeds(w.Ref, now); (len(needs) > 0) != strings.Contains(fmt.Sprint(holders), w.Ref.String()) {
				t.Errorf("%d: %s needs %v, but the holders are %v", year, w.Ref, needs, holders)
			}
			return true
		})
	}
}

// A source authorizes only the routes that exist when its value is stored.
func TestSourcedValueNeedsItsRoutes(t *testing.T) {
	stored := Binding{Type: "header", Source: "vault kv/a", Hosts: []string{"a.example"}}
	next := stored
	next.Routes = []BoundRoute{{Hosts: stored.Hosts, Ports: []uint32{443}}}
	if stored.ExceededBy(next) == "" {
		t.Error("the value stays valid for a service that its source has not authorized")
	}
}

func TestBoundUse(t *testing.T) {
	header := BoundUse{Header: "authorization", Prefix: "Bearer "}
	oauth := BoundUse{ClientID: "shop", Scopes: []string{"read", "write"}, Parameters: map[string]string{"audience": "crm"}}
	aws := BoundUse{AWSService: "s3", AWSRegion: "eu-central-1"}
	for name, c := range map[string]struct {
		bound BoundUse
		edit  func(*BoundUse)
		want  string
	}{
		"the same header":         {header, func(*BoundUse) {}, ""},
		"another header":          {header, func(u *BoundUse) { u.Header = "idempotency-key" }, "header's name"},
		"another prefix":          {header, func(u *BoundUse) { u.Prefix = "" }, "header's prefix"},
		"another client":          {oauth, func(u *BoundUse) { u.ClientID = "bank" }, "client ID"},
		"fewer scopes":            {oauth, func(u *BoundUse) { u.Scopes = []string{"read"} }, ""},
		"another scope":           {oauth, func(u *BoundUse) { u.Scopes = []string{"admin"} }, "scopes"},
		"the default scopes":      {oauth, func(u *BoundUse) { u.Scopes = nil }, "scopes"},
		"a first scope":           {BoundUse{ClientID: "shop"}, func(u *BoundUse) { u.Scopes = []string{"admin"} }, "scopes"},
		"another audience":        {oauth, func(u *BoundUse) { u.Parameters = map[string]string{"audience": "erp"} }, "parameters"},
		"no audience":             {oauth, func(u *BoundUse) { u.Parameters = nil }, "parameters"},
		"another service":         {aws, func(u *BoundUse) { u.AWSService = "iam" }, "AWS service"},
		"another region":          {aws, func(u *BoundUse) { u.AWSRegion = "us-east-1" }, "AWS region"},
		"stored by an old server": {BoundUse{}, func(u *BoundUse) { *u = header }, ""},
	} {
		bound, next := Binding{Use: c.bound}, Binding{Use: c.bound}
		c.edit(&next.Use)
		if got := bound.ExceededBy(next); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
