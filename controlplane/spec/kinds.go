package spec

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Names of the document kinds.
const (
	KindMesh             = "Mesh"
	KindWorkload         = "Workload"
	KindService          = "Service"
	KindGrant            = "Grant"
	KindBlock            = "Block"
	KindIdentityProvider = "IdentityProvider"
	KindSegment          = "Segment"
	KindAssertion        = "Assertion"
	KindException        = "Exception"
	KindCredential       = "Credential"
	KindEdgeGateway      = "EdgeGateway"
	KindEdgeRoute        = "EdgeRoute"
	KindServiceRoute     = "ServiceRoute"
)

// kinds is the table of document kinds, in the order in which hints list them.
// docs/development/extending.md describes how to add a kind.
var kinds = []Kind{
	{Name: KindMesh, scope: meshOnly, MeshWide: true, rules: meshKind{}},
	{Name: KindWorkload, Short: "wl", scope: outsideMesh, MentionedAs: MentionName, rules: workloadKind{}},
	{Name: KindService, Short: "svc", scope: outsideMesh, MentionedAs: MentionName, NeedsExceptions: true, rules: serviceKind{}},
	{Name: KindGrant, scope: anyNamespace, MentionedAs: MentionGrant, rules: grantKind{}},
	{Name: KindBlock, scope: anyNamespace, rules: blockKind{}},
	{Name: KindIdentityProvider, Short: "idp", scope: meshOnly, MeshWide: true, NeedsExceptions: true, rules: providerKind{}},
	{Name: KindSegment, Short: "seg", scope: meshOnly, MeshWide: true, rules: segmentKind{}},
	{Name: KindAssertion, scope: anyNamespace, rules: assertionKind{}},
	{Name: KindException, Short: "exc", scope: anyNamespace, rules: exceptionKind{}},
	{Name: KindCredential, Short: "cred", scope: anyNamespace, MentionedAs: MentionName, NeedsExceptions: true, rules: credentialKind{}},
	{Name: KindEdgeGateway, Short: "egw", scope: outsideMesh, MentionedAs: MentionName, NeedsExceptions: true, rules: gatewayKind{}},
	{Name: KindEdgeRoute, Short: "route", scope: outsideMesh, rules: routeKind{}},
	{Name: KindServiceRoute, Short: "sr", scope: outsideMesh, rules: serviceRouteKind{}},
}

// Kind describes one kind of document.
type Kind struct {
	// Name is the value of a document's kind field, such as "IdentityProvider".
	Name string
	// Short is the abbreviation that ztctl accepts, such as "idp". It may be empty.
	Short string
	// MeshWide is true if a document of this kind can invalidate any other document, even without a reference
	// between them. A change to a mesh-wide document causes the whole spec to be revalidated.
	MeshWide bool
	// MentionedAs is the MentionKind that other documents use when they refer to a document of this kind by
	// "namespace/name". It is zero if the Mentions function does not track references to this kind.
	MentionedAs MentionKind
	// NeedsExceptions is true if validating a document of this kind requires the Exceptions whose subject is
	// that document.
	NeedsExceptions bool

	scope scope
	rules kindRules
}

// scope restricts the namespaces in which documents of a kind may be declared.
type scope int

const (
	anyNamespace scope = iota + 1
	meshOnly           // only the namespace "mesh"
	outsideMesh        // every namespace except "mesh"
)

// kindRules defines the behavior that is specific to a document kind. There is deliberately no default
// implementation, so a new kind must define every method in order to compile.
type kindRules interface {
	// validate reports the problems that can be found in d without looking at other documents.
	validate(r *documentChecker, d *Document)
	// The index method adds d to the lookup tables that are used to check other documents. Implementations
	// must handle a nil d.Spec, which occurs if the document's spec field could not be parsed.
	index(c *setChecker, d *Document)
	// check reports the problems in d that can be found only by looking at other documents.
	check(c *setChecker, d *Document)
	// The mentions method adds d's references to m. The references must include every document that the check
	// method looks up, except for Exceptions and documents of mesh-wide kinds.
	mentions(m *mentions, d *Document)
	// dependents implements Dependents.
	dependents(k Key, before, after *Document) ([]Mention, []Key)
	// canonicalize sorts the document's order-independent lists of messages in place. Lists of strings are
	// already sorted.
	canonicalize(d *ztv1.Document)
	// summary implements Summary.
	summary(d *Document, now time.Time) string
	// trustChanges implements TrustChanges. Either document may be empty, but neither is nil.
	trustChanges(before, after *Document) []string
}

// Plural returns the lowercase plural of the kind's name, which is also the name of its
// Kubernetes resource.
func (k Kind) Plural() string {
	singular := strings.ToLower(k.Name)
	if strings.HasSuffix(singular, "sh") {
		return singular + "es"
	}
	return singular + "s"
}

// MeshOnly reports whether documents of the kind must be in the namespace "mesh".
func (k Kind) MeshOnly() bool { return k.scope == meshOnly }

// Kinds returns the names of all kinds, sorted.
func Kinds() []string { return slices.Sorted(slices.Values(kindNames())) }

// kindNames returns the names of all kinds in the order of the table.
func kindNames() []string {
	names := make([]string, len(kinds))
	for i, k := range kinds {
		names[i] = k.Name
	}
	return names
}

// LookupKind returns the kind with the given name. It returns false if this version has no such
// kind.
func LookupKind(name string) (Kind, bool) {
	for i := range kinds {
		if kinds[i].Name == name {
			return kinds[i], true
		}
	}
	return Kind{}, false
}

// specOneof is the Document oneof that has one field for each kind. Each field's message type is named after
// its kind.
var specOneof = (*ztv1.Document)(nil).ProtoReflect().Descriptor().Oneofs().ByName("spec")

// KindOf returns the kind of d, based on the type of its spec field. It returns false if that field is unset,
// which happens if Parse rejected the field or if only a newer version supports the kind.
func KindOf(d *Document) (Kind, bool) {
	m := d.ProtoReflect()
	fd := m.WhichOneof(specOneof)
	if fd == nil || !m.Get(fd).Message().IsValid() {
		return Kind{}, false
	}
	k, ok := LookupKind(string(fd.Message().Name()))
	if !ok {
		panic("spec: the table of kinds has no row for " + string(fd.Message().Name()))
	}
	return k, true
}

// specField returns the field of Document that holds the spec of a kind, or nil if the kind does
// not exist.
func specField(kind string) protoreflect.FieldDescriptor {
	members := specOneof.Fields()
	for i := range members.Len() {
		if string(members.Get(i).Message().Name()) == kind {
			return members.Get(i)
		}
	}
	return nil
}

// Dependents identifies the documents that must be validated again after a document changes. Its parameters
// are the versions of the changed document before and after the change. The first version is nil if the
// document was added, and the second is nil if it was removed.
//
// Dependents returns a list of references (Mentions) and a list of document keys. A document must be
// validated again if it contains one of the references or has one of the keys. Both lists are empty if the
// changed document has a mesh-wide kind, because the caller must then validate every document anyway.
func Dependents(before, after *Document) ([]Mention, []Key) {
	for _, d := range []*Document{after, before} {
		if d == nil {
			continue
		}
		if k, ok := LookupKind(d.GetKind()); ok {
			return k.rules.dependents(d.Key(), before, after)
		}
	}
	return nil, nil
}

// TrustChanges returns the names of the trust-sensitive fields that differ between two versions of a
// document. A field is trust-sensitive if it determines who can obtain an identity, who administers the mesh,
// or where calls are routed. For an added document, pass nil as the first version. For a removed document,
// pass nil as the second.
func TrustChanges(before, after *Document) []string {
	if before == nil {
		before = &Document{}
	}
	if after == nil {
		after = &Document{}
	}
	for _, d := range []*Document{after, before} {
		if k, ok := KindOf(d); ok {
			return k.rules.trustChanges(before, after)
		}
	}
	return nil
}

// changedFields compares the named JSON fields of two messages of the same type, and returns the names of the
// fields that differ. Either message may be a nil pointer.
func changedFields(before, after proto.Message, names ...string) []string {
	var changed []string
	x, y := before.ProtoReflect(), after.ProtoReflect()
	for _, name := range names {
		if f := x.Descriptor().Fields().ByJSONName(name); !x.Get(f).Equal(y.Get(f)) {
			changed = append(changed, name)
		}
	}
	return changed
}
