// Package specgen generates random specs for property tests. The specs draw on a small pool of names, so that
// their documents refer to each other. Together, the specs cover the fields that affect policy. This package
// does not compute expected decisions.
//
// Most generated specs pass spec.Check. The specs that [Any] returns may be invalid, because package policy
// must handle any input.
//
// A test can sign credentials that the generated specs trust, because every signing key is derived from a
// fixed name. [Token] signs a JWT as one of the specs' identity providers. [ForeignCA] returns the CA of the
// foreign trust domain that the specs refer to.
package specgen

import (
	"slices"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// These constants are the trust domains in generated specs: the mesh's own domain, the mesh's former domain,
// and a federated domain.
const (
	TrustDomain = "td.example"
	Alias       = "old.example"
	Foreign     = "ally.example"
)

var (
	namespaces = []string{"a", "ab", "b"}
	names      = []string{"p", "q", "r", "rs"}
	grants     = []string{"g", "h", "i", "j", "k", "l"}
	segments   = []string{"s", "t"}
	portNames  = []string{"http", "admin", "rpc", "raw"}
	protocols  = []string{"http", "http", "http2", "grpc", "tcp"}
	methods    = []string{"GET", "POST", "DELETE"}
	grpcCalls  = []string{"s.S/Get", "s.S/Put", "s.S/*", "t.T/Get"}
	paths      = []string{
		"/", "/a", "/a/", "/a/b", "/a/**", "/a/b/**", "/**",
		"/*", "/a/*", "/*/b", "/a/{id}/c", "/*/b/**", "/a/*/", "/{x}/{y}",
	}
	userPaths   = []string{"/a/{sub}", "/a/{sub}/**", "/{sub}/b", "/{team}/{sub}/**", "/*/{team}", "/{sub}/{sub}", "/a/{sub}/"}
	exceptPaths = []string{"/a", "/a/b", "/A/b/", "/a/b/**", "/a/*", "/*/b", "/a/{id}/c", "/b", "/a/ada", "/*/*/c"}
	foreignIDs  = []string{"spiffe://" + Foreign + "/ns/a/sa/p", "spiffe://" + Foreign + "/robot"}
	headers     = []string{"x-team", "x-tier"}
	values      = []string{"red", "blue", "red,blue"}
	cidrs       = []string{"127.0.0.0/8", "127.0.0.1/32", "127.0.0.2/31", "10.0.0.0/8", "::1/128", "0.0.0.0/0"}
	zones       = []string{"UTC", "Europe/Berlin", "Asia/Kolkata"}
	clocks      = []string{"00:00", "06:00", "09:30", "12:00", "18:00", "23:59"}
	subjects    = []string{"ada", "bob", "eve"}
	hosts       = []string{"api.ext.test", "pay.ext.test", "raw.ext.test"}
	portHosts   = []string{"www.shop.test", "*.shop.test", "*.eu.shop.test", "10.0.0.7", "[fd00::7]", "*.*.*.*", "p.a.mesh"}

	past, future = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC), time.Date(2098, 7, 1, 12, 0, 0, 0, time.UTC)
)

// Expressions returns the CEL expressions that generated grants use.
func Expressions() []string {
	return []string{
		`request.method == "GET"`,
		`request.url_path.startsWith("/a/") || request.url_path == "/"`,
		`"x-team" in request.headers && request.headers["x-team"] == "red"`,
		`request.headers["x-tier"] in ["red", "blue"]`,
		`size(request.url_path) < 5`,
		`request.time < timestamp("2098-07-01T12:00:00Z")`,
		`request.time.getHours("Europe/Berlin") >= 0 && request.time.getDayOfWeek("UTC") < 7`,
		`connection.uri_san_peer_certificate.endsWith("/sa/p")`,
		`!has(request.headers.absent)`,
		`request.host.endsWith(".mesh") || request.host == "[fd00::7]"`,
	}
}

// Any returns random documents with distinct keys. Each document is well formed, but the set as a whole may
// be invalid.
func Any(t *rapid.T) []*spec.Document {
	m := newMaker(t)
	m.addEverythingElse()
	for range rapid.IntRange(2, 14).Draw(t, "grants") {
		m.addGrant()
	}
	if len(m.ingresses) > 0 {
		for range rapid.IntRange(2, 5).Draw(t, "grants for gateways") {
			m.addGatewayGrant()
		}
	}
	for range rapid.SampledFrom([]int{0, 0, 1, 1, 2}).Draw(t, "blocks") {
		m.addBlock()
	}
	m.addServiceRoutes()
	return distinct(m.docs)
}

// Valid returns random documents that pass spec.Check. It generates documents with Any and drops the
// documents that Check rejects.
func Valid(t *rapid.T) []*spec.Document {
	docs := Any(t)
	for {
		problems := spec.Check(docs, TrustDomain)
		if len(problems) == 0 {
			return docs
		}
		bad := map[string]bool{}
		for _, p := range problems {
			bad[p.File] = true // for a document without positions, File is the document's key
		}
		docs = slices.DeleteFunc(docs, func(d *spec.Document) bool { return bad[d.Key().String()] })
	}
}

// Document returns one random document of any kind except Assertion.
func Document(t *rapid.T) *spec.Document {
	m := newMaker(t)
	var choices []func(*maker)
	for _, g := range generators {
		for range g.weight {
			choices = append(choices, g.add)
		}
	}
	choices[rapid.IntRange(0, len(choices)-1).Draw(t, "kind")](m)
	return m.docs[0]
}

// Statement returns one random statement for the "never" list of an Assertion.
func Statement(t *rapid.T) *ztv1.Statement {
	m := newMaker(t)
	s := &ztv1.Statement{From: m.caller(), To: &ztv1.Target{}}
	if m.rarely(3) {
		s.From = &ztv1.Caller{Anonymous: m.oneIn(2)}
		if !s.From.Anonymous || m.oneIn(2) {
			s.From.Gateways = []string{m.pick(append([]string{"*"}, gatewayNames(m.ingresses)...))}
		}
	}
	switch rapid.IntRange(0, 4).Draw(t, "of") {
	case 0:
		s.To.AllServices = true
	case 1:
		s.To.Namespaces = m.some(namespaces)
	default:
		s.To.Services = []string{m.pick(namespaces) + "/" + m.pick(names)}
	}
	if m.oneIn(2) {
		m.requests(s.To, "http")
	}
	return s
}

// Shuffled returns an equivalent spec in a random order. It shuffles the documents, and also every list whose
// order does not matter.
func Shuffled(t *rapid.T, docs []*spec.Document) []*spec.Document {
	out := make([]*spec.Document, len(docs))
	for i, d := range docs {
		c, err := spec.Decode(spec.Canonical(d))
		if err != nil {
			t.Fatalf("%s: %v", d.Key(), err)
		}
		shuffleLists(t, c.ProtoReflect())
		out[i] = c
	}
	if len(out) < 2 {
		return out
	}
	return rapid.Permutation(out).Draw(t, "order")
}

// shuffleLists shuffles all lists in m except claim paths and the rules of routes.
func shuffleLists(t *rapid.T, m protoreflect.Message) {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() { // avoid m.Range, because random draws must occur in a fixed order
		fd := fields.Get(i)
		if !m.Has(fd) {
			continue
		}
		switch {
		case fd.IsMap() || fd.Message() == nil && !fd.IsList():
		case !fd.IsList():
			shuffleLists(t, m.Mutable(fd).Message())
		default:
			list := m.Mutable(fd).List()
			items := make([]protoreflect.Value, list.Len())
			for i := range items {
				if items[i] = list.Get(i); fd.Message() != nil {
					shuffleLists(t, items[i].Message())
				}
			}
			if len(items) > 1 && fd.FullName() != "zt.v1alpha1.Claim.path" && fd.FullName() != "zt.v1alpha1.EdgeRoute.rules" && fd.FullName() != "zt.v1alpha1.ServiceRoute.rules" {
				for i, v := range rapid.Permutation(items).Draw(t, "order") {
					list.Set(i, v)
				}
			}
		}
	}
}

func distinct(docs []*spec.Document) []*spec.Document {
	seen := map[spec.Key]bool{}
	return slices.DeleteFunc(docs, func(d *spec.Document) bool {
		was := seen[d.Key()]
		seen[d.Key()] = true
		return was
	})
}
