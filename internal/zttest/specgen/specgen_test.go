package specgen_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/sha256"
	"encoding/base64"
	"math/big"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// never lists the fields that generated specs never set. These fields refer to hosts and files that a test
// harness lacks, are only informational, or affect only enrollment, logins, quotas, the CA and decision records.
var never = []string{
	"Metadata.annotations", "Port.target", "Port.health_path", "ExternalTLS.ca", "ExternalTLS.disabled", "JWKS.uri", "JWKS.ca",
	"Document.assertion",
	"FederatedTrustDomain.endpoint", "Mesh.admin_logins", "Mesh.jwt_issuer", "Mesh.jwt_ttl", "Mesh.return_within",
	"Attest.x509", "Attest.tokens", "Attest.no_join_tokens", "AWSEvidence.regions", "AWSEvidence.certificates",
	"IdentityProvider.login_client", "IdentityProvider.login_client_secret", "IdentityProvider.login_redirect",
	"Mesh.kubernetes", "Attest.kubernetes", "Mesh.decisions",
	"Mesh.quotas", "Mesh.root_rotation", "ForwardProxy.credential", "ForwardProxy.holders",
	"Workload.addresses", "Workload.accept_addresses", "Mesh.accept_addresses", "Mesh.networks", "Block.instances", // these take effect only with instances
	"InstanceCA.additional_roots",             // only agents read this field
	"Metadata.derived_from",                   // only Approved sets this field
	"KubernetesSecret.namespace", "Port.grpc", // these do not affect authorization
	"RouteRule.acme_thumbprint", // only the servers set this field
	"Grant.approval",            // only Approved sets this field
}

// TestSound checks that most generated documents are valid, and that generated specs use every field that is
// not listed in never.
func TestSound(t *testing.T) {
	seen := map[string]bool{}
	made, kept, grants, keptGrants := 0, 0, 0, 0
	count := func(docs []*spec.Document) (all, ofGrants int) {
		for _, d := range docs {
			if d.GetKind() == spec.KindGrant {
				ofGrants++
			}
		}
		return len(docs), ofGrants
	}
	any, sound := rapid.Custom(specgen.Any), rapid.Custom(specgen.Valid)
	for seed := range 400 {
		all, g := count(any.Example(seed))
		made, grants = made+all, grants+g
		docs := sound.Example(seed)
		all, g = count(docs)
		kept, keptGrants = kept+all, keptGrants+g
		for _, d := range docs {
			fields(d.ProtoReflect(), seen)
			again, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(spec.YAML(d))}})
			if len(problems) > 0 || !bytes.Equal(spec.Canonical(again[0]), spec.Canonical(d)) {
				t.Fatalf("%v in\n%s", problems, spec.YAML(d))
			}
		}
	}
	t.Logf("%d of %d documents, %d of %d grants", kept, made, keptGrants, grants)
	if kept*10 < made*9 || keptGrants*10 < grants*7 {
		t.Errorf("only %d of %d documents and %d of %d grants are valid, want 90%% and 70%%", kept, made, keptGrants, grants)
	}
	var missing []string
	want((&spec.Document{}).ProtoReflect().Descriptor(), func(name string) {
		if !seen[name] && !slices.Contains(never, name) {
			missing = append(missing, name)
		}
	})
	if len(missing) > 0 {
		t.Errorf("no random spec uses the fields %s: add them to the generator", strings.Join(missing, ", "))
	}
}

// TestEveryKindIsGenerated checks that Document and Any produce every kind. Assertions are exempt
// because they do not affect policy; Statement generates their content.
func TestEveryKindIsGenerated(t *testing.T) {
	alone, inSpec := map[string]bool{}, map[string]bool{}
	for seed := range 500 {
		alone[rapid.Custom(specgen.Document).Example(seed).GetKind()] = true
	}
	for seed := range 50 {
		for _, d := range rapid.Custom(specgen.Any).Example(seed) {
			inSpec[d.GetKind()] = true
		}
	}
	for _, kind := range spec.Kinds() {
		if kind == spec.KindAssertion {
			continue
		}
		if !alone[kind] {
			t.Errorf("Document never returns the kind %s: add it to generators in maker.go", kind)
		}
		if !inSpec[kind] {
			t.Errorf("Any never returns the kind %s: add it to addEverythingElse in maker.go", kind)
		}
	}
}

// fields records the names of the fields that are set in m.
func fields(m protoreflect.Message, seen map[string]bool) {
	m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		seen[name(fd)] = true
		switch {
		case fd.IsMap() || fd.Message() == nil:
		case fd.IsList():
			for i := range v.List().Len() {
				fields(v.List().Get(i).Message(), seen)
			}
		default:
			fields(v.Message(), seen)
		}
		return true
	})
}

func name(fd protoreflect.FieldDescriptor) string {
	return string(fd.ContainingMessage().Name()) + "." + string(fd.Name())
}

// want calls f for each field that a document can have.
func want(md protoreflect.MessageDescriptor, f func(string)) {
	for i := range md.Fields().Len() {
		fd := md.Fields().Get(i)
		f(name(fd))
		if m := fd.Message(); m != nil && !fd.IsMap() && m.ParentFile() == md.ParentFile() && !slices.Contains(never, name(fd)) {
			want(m, f)
		}
	}
}

func TestShuffledIsTheSame(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		docs := specgen.Valid(t)
		again := map[spec.Key][]byte{}
		for _, d := range specgen.Shuffled(t, docs) {
			again[d.Key()] = spec.Canonical(d)
		}
		for _, d := range docs {
			ordered := d.GetWorkload() != nil // the order of a workload's ports is significant
			if got := again[d.Key()]; got == nil || !ordered && !bytes.Equal(got, spec.Canonical(d)) {
				t.Fatalf("%s differs", d.Key())
			}
		}
		if len(again) != len(docs) {
			t.Fatalf("%d documents of %d", len(again), len(docs))
		}
	})
}

func TestToken(t *testing.T) {
	token := specgen.Token("corp", map[string]any{"sub": "ada", "aud": nil})
	if token != specgen.Token("corp", map[string]any{"sub": "ada", "aud": nil}) {
		t.Error("a token is another one the second time")
	}
	parts := strings.Split(token, ".")
	signature, err := base64.RawURLEncoding.DecodeString(parts[2])
	if err != nil || len(signature) != 64 {
		t.Fatal(err, len(signature))
	}
	digest := sha256.Sum256([]byte(parts[0] + "." + parts[1]))
	r, s := new(big.Int).SetBytes(signature[:32]), new(big.Int).SetBytes(signature[32:])
	if !ecdsa.Verify(&specgen.Key("corp").PublicKey, digest[:], r, s) || ecdsa.Verify(&specgen.Key("partner").PublicKey, digest[:], r, s) {
		t.Error("the signature is not that of the provider alone")
	}
	if _, cert, _ := specgen.ForeignCA(); cert.CheckSignatureFrom(cert) != nil {
		t.Error("the foreign CA does not verify itself")
	}
}
