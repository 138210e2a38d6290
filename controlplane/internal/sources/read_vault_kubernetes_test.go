package sources

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func checkWithdrawal(t *testing.T, name string, err error, want string) {
	t.Helper()
	w, _ := errors.AsType[*withdrawal](err)
	if want == "" && err != nil || want != "" && (w == nil || !strings.Contains(w.problem, want)) {
		t.Errorf("%s: got %v, want a withdrawal with %q", name, err, want)
	}
}

func TestVaultPaths(t *testing.T) {
	mesh := &ztv1.Mesh{VaultPaths: []*ztv1.VaultPath{
		{Path: "kv/shop/*", Namespace: "shop", Hosts: []string{"a.example:443", "login.example"}},
		{Path: "kv/guarded", Namespace: "shop", Hosts: []string{"a.example"}, Via: "edge/out", CustomTls: true},
		{Path: "kv/bank/*", Namespace: "bank", Hosts: []string{"a.example"}},
	}}
	for name, test := range map[string]struct {
		path string
		edit func(*policy.Binding)
		want string
	}{
		"authorized":      {"kv/shop/a/b", nil, ""},
		"sibling prefix":  {"kv/shopping/a", nil, "does not let the namespace shop"},
		"other namespace": {"kv/bank/a", nil, "does not let the namespace shop"},
		"other host":      {"kv/shop/a", func(b *policy.Binding) { b.Hosts = []string{"a.example", "b.example"} }, "the host b.example"},
		"wildcard":        {"kv/shop/a", func(b *policy.Binding) { b.Hosts = []string{"*.a.example"} }, "the host *.a.example"},
		"other port":      {"kv/shop/a", func(b *policy.Binding) { b.Routes[0].Ports = []uint32{443, 8443} }, "a.example:8443"},
		"private CA":      {"kv/shop/a", func(b *policy.Binding) { b.Routes[0].CAs = []string{"x"} }, "private CA"},
		"plaintext":       {"kv/shop/a", func(b *policy.Binding) { b.Routes[0].Plaintext = true }, "no TLS"},
		"token URL":       {"kv/shop/a", func(b *policy.Binding) { b.TokenURL = "https://login.example/token" }, ""},
		"other token URL": {"kv/shop/a", func(b *policy.Binding) { b.TokenURL = "https://b.example/token" }, "b.example:443"},
		"no gateway":      {"kv/guarded", nil, "only the gateway edge/out"},
		"certificate":     {"kv/guarded", func(b *policy.Binding) { b.Type, b.Routes = spec.CredentialCertificate, nil }, "only the gateway edge/out"},
		"gateway":         {"kv/guarded", func(b *policy.Binding) { b.Routes[0].Via, b.Routes[0].Plaintext = "edge/out", true }, ""},
	} {
		b := policy.Binding{Hosts: []string{"a.example"}, Routes: []policy.BoundRoute{{Hosts: []string{"a.example"}, Ports: []uint32{443}}}}
		if test.edit != nil {
			test.edit(&b)
		}
		c := &policy.Credential{Ref: spec.Ref{Namespace: "shop", Name: "key"}, Source: policy.CredentialSource{Name: test.path}}
		checkWithdrawal(t, name, checkVaultPaths(mesh, c, b), test.want)
	}
}

func TestKubernetesSecret(t *testing.T) {
	aws := map[string][]byte{"AWS_ACCESS_KEY_ID": []byte("id\n"), "secret_access_key": []byte("s"), "region": []byte("r")}
	for name, test := range map[string]struct {
		hosts, key, kind string
		data             map[string][]byte
		value, problem   string
	}{
		"only key":      {hosts: "b.example, a.example", data: map[string][]byte{"k": []byte("v")}, value: "v"},
		"named key":     {hosts: "a.example", key: "region", data: aws, value: "r"},
		"AWS keys":      {hosts: "a.example", kind: spec.CredentialAWS, data: aws, value: "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=s\n"},
		"several keys":  {hosts: "a.example", data: aws, problem: "no value under the key"},
		"not annotated": {data: aws, problem: "find no Secret"},
		"other host":    {hosts: "b.example", data: aws, problem: "the host a.example"},
	} {
		f := New(Config{Secrets: func(context.Context, string, string, string) (map[string][]byte, map[string]string, error) {
			return test.data, map[string]string{hostsAnnotation: test.hosts}, nil
		}})
		c := &policy.Credential{Ref: spec.Ref{Namespace: "shop", Name: "key"}, Type: test.kind, Source: policy.CredentialSource{Key: test.key}}
		got, err := f.readKubernetes(t.Context(), nil, c, policy.Binding{Hosts: []string{"a.example"}})
		if checkWithdrawal(t, name, err, test.problem); string(got.value) != test.value {
			t.Errorf("%s: got the value %q, want %q", name, got.value, test.value)
		}
	}
}

// TestPermittedUse checks that a Vault path and the annotations of a Secret authorize the same settings.
func TestPermittedUse(t *testing.T) {
	const (
		bearer = `"header": {"name": "Authorization", "prefix": "Bearer "}`
		client = `"oauth": {"tokenURL": "https://a.example/token", "clientID": "shop", "scopes": ["write", "read"], "parameters": {"audience": "crm"}}`
		bucket = `"aws": {"service": "s3", "region": "us-east-1"}`
	)
	for name, test := range map[string]struct{ permitted, old, replacement, want string }{
		"the same header":   {bearer, "Authorization", "authorization", ""},
		"another header":    {bearer, "Authorization", "idempotency-key", "header's name"},
		"another prefix":    {bearer, "Bearer ", "", "header's prefix"},
		"an OAuth client":   {bearer, bearer, client, "the type"},
		"a login client":    {bearer, bearer, `"loginClient": {}`, "the type"},
		"fewer scopes":      {client, `"write", `, "", ""},
		"another scope":     {client, "write", "admin", "scopes"},
		"another audience":  {client, "crm", "erp", "parameters"},
		"another token URL": {client, "/token", "/echo", "token URL"},
		"the same service":  {bucket, "s3", "s3", ""},
		"another service":   {bucket, "s3", "iam", "AWS service"},
		"an empty header":   {`"header": {}`, `"header": {}`, bearer, "header's name"},
		"two types":         {bearer + ", " + bucket, ", " + bucket, "", "several types"},
	} {
		d := &ztv1.Document{Kind: spec.KindCredential, Metadata: &ztv1.Metadata{Namespace: "shop", Name: "key"}}
		used, path := &ztv1.Credential{}, &ztv1.VaultPath{}
		var fields map[string]json.RawMessage
		if err := errors.Join(
			protojson.Unmarshal([]byte("{"+strings.Replace(test.permitted, test.old, test.replacement, 1)+"}"), used),
			protojson.Unmarshal([]byte("{"+test.permitted+"}"), path), json.Unmarshal([]byte("{"+test.permitted+"}"), &fields),
		); err != nil {
			t.Fatal(err)
		}
		used.Hosts, used.Source = []string{"a.example"}, &ztv1.CredentialSource{Vault: &ztv1.VaultSecret{Path: "kv/a"}}
		path.Hosts, path.Namespace, path.Path, d.Spec = used.Hosts, "shop", "kv/a", &ztv1.Document_Credential{Credential: used}
		ix, ref := policy.New("shop.example", []*spec.Document{{Document: d}}), spec.Ref{Namespace: "shop", Name: "key"}
		c, _ := ix.Credential(ref)
		b, _ := ix.Binding(ref)
		checkWithdrawal(t, name+" in Vault", checkVaultPaths(&ztv1.Mesh{VaultPaths: []*ztv1.VaultPath{path}}, c, b), test.want)

		annotations := map[string]string{}
		for kind, text := range fields {
			annotations[useAnnotation+kind] = string(text)
		}
		got, err := readAnnotated(t, annotations, c, b)
		if checkWithdrawal(t, name+" in a Secret", err, test.want); got.unrestricted {
			t.Errorf("%s: the Secret counts as unrestricted, want restricted", name)
		}
	}
}

func readAnnotated(t *testing.T, annotations map[string]string, c *policy.Credential, b policy.Binding) (reading, error) {
	annotations[hostsAnnotation] = "a.example"
	return New(Config{Secrets: func(context.Context, string, string, string) (map[string][]byte, map[string]string, error) {
		return map[string][]byte{"key": []byte("value")}, annotations, nil
	}}).readKubernetes(t.Context(), nil, c, b)
}

func TestUseAnnotations(t *testing.T) {
	c := &policy.Credential{Ref: spec.Ref{Namespace: "shop", Name: "key"}, Type: spec.CredentialHeader, Header: "x-key"}
	b := policy.Binding{Type: c.Type, Use: c.Use()}
	if got, err := readAnnotated(t, map[string]string{}, c, b); err != nil || !got.unrestricted {
		t.Errorf("reading a Secret that names no header: got %+v, %v; want an unrestricted value", got, err)
	}
	for _, text := range []string{"", "null", "x-key", `{"nmae": "x-key"}`} {
		_, err := readAnnotated(t, map[string]string{useAnnotation + "header": text}, c, b)
		checkWithdrawal(t, "the annotation "+text, err, "is not valid")
	}
}
