package spec

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// APIVersion is the apiVersion of every document.
	APIVersion = "ztmesh.dev/v1alpha1"
	// MeshNamespace is the reserved namespace for documents that affect all namespaces.
	MeshNamespace = "mesh"
	// EgressPort is the port on which a proxy accepts outbound HTTP and gRPC calls from its applications.
	EgressPort = 15001

	// ExternalPort is the name by which requests, tests and tcpCalls refer to an external service's only
	// port.
	ExternalPort = "external"
	// HostSuffix is the suffix of service host names, which have the form <name>.<namespace>.mesh.
	HostSuffix = ".mesh"

	// OperatorAnnotation distinguishes documents created by `ztctl block` or by an approval from documents applied from files.
	// The servers set this annotation to OperatorValue.
	OperatorAnnotation = reservedPrefix + "managed-by"
	OperatorValue      = "operator"

	// reservedPrefix is the prefix of labels and annotations that spec files cannot set.
	reservedPrefix = "ztmesh.dev/"
)

// Key identifies a document.
type Key struct{ Kind, Namespace, Name string }

// String formats the key as "Kind namespace/name", such as "Grant shop/web-reads-orders".
func (k Key) String() string { return k.Kind + " " + k.Namespace + "/" + k.Name }

// Compare orders keys by kind, namespace and name.
func (k Key) Compare(o Key) int {
	return cmp.Or(cmp.Compare(k.Kind, o.Kind), cmp.Compare(k.Namespace, o.Namespace), cmp.Compare(k.Name, o.Name))
}

// Document is one resource in a spec. It also records the source position of each value, unless the document
// was returned by Decode. A Document is immutable.
type Document struct {
	*ztv1.Document

	file      string
	positions []position // sorted by path, with the root "" first; nil for a stored document
	// problemPaths lists the field paths at which Parse found problems. Later checks ignore these fields,
	// along with their parent and child fields. A problem in a field does not make references to the document
	// invalid.
	problemPaths []string
}

// position is the line and column of the value at a field path.
type position struct {
	path         string
	line, column int32
}

// Key returns the document's kind, namespace and name.
func (d *Document) Key() Key {
	return Key{d.GetKind(), d.GetMetadata().GetNamespace(), d.GetMetadata().GetName()}
}

// Ref returns the document's namespace and name.
func (d *Document) Ref() Ref { return Ref{d.GetMetadata().GetNamespace(), d.GetMetadata().GetName()} }

// ByOperator reports whether the document was created with `ztctl block` or by the approval of an access
// request, instead of applied from a file.
func (d *Document) ByOperator() bool {
	return d.GetMetadata().GetAnnotations()[OperatorAnnotation] == OperatorValue
}

// IsDerived reports whether the servers derived the document from a Gateway API object.
func (d *Document) IsDerived() bool { return d.GetMetadata().GetDerivedFrom() != nil }

// IsApproval reports whether the document is a Grant that the approval of an access request created.
func (d *Document) IsApproval() bool { return d.ByOperator() && d.GetGrant().GetApproval() != nil }

// HeldAt reports whether applying files leaves the document alone at the given time. That is the case until a
// document for which ByOperator is true expires.
func (d *Document) HeldAt(now time.Time) bool {
	until := cmp.Or(d.GetBlock().GetUntil(), d.GetGrant().GetUntil())
	return d.ByOperator() && (until == nil || until.AsTime().After(now))
}

// WithoutPositions returns the document in its stored form, without file positions. A problem that is later
// found in the returned document is therefore reported with the document's key instead of a file name from
// the author's machine.
func (d *Document) WithoutPositions() *Document {
	return &Document{Document: d.Document, problemPaths: d.problemPaths}
}

// At returns the source position of the value at a field path, such as "spec.to.services[0]". If the file has
// no such value, At returns the position of the nearest enclosing value. Line and column numbers start at 1.
// For a document without positions, the file name is the document's key, and the line and column are 0.
func (d *Document) At(path string) (file string, line, column int) {
	if d.positions == nil {
		return d.Key().String(), 0, 0
	}
	for {
		if i, ok := d.findPosition(path); ok {
			return d.file, int(d.positions[i].line), int(d.positions[i].column)
		}
		path = path[:max(strings.LastIndexAny(path, ".["), 0)]
	}
}

// findPosition returns the index of path in positions.
func (d *Document) findPosition(path string) (int, bool) {
	return slices.BinarySearchFunc(d.positions, path, func(s position, path string) int { return cmp.Compare(s.path, path) })
}

// hasValueAt reports whether the file has a value at path.
func (d *Document) hasValueAt(path string) bool {
	_, ok := d.findPosition(path)
	return ok
}

// newProblem returns a problem at the given field path in this document. If the hint is empty, the default
// hint for the problem code is used.
func (d *Document) newProblem(code, path, hint, format string, args ...any) Problem {
	p := Problem{Code: code, Path: path, Message: fmt.Sprintf(format, args...), Hint: chooseHint(code, hint), Document: d.Key()}
	p.File, p.Line, p.Column = d.At(path)
	return p
}

// MeshOf returns the Mesh in docs, or an empty Mesh if there is none.
func MeshOf(docs []*Document) *ztv1.Mesh {
	for _, d := range docs {
		if m := d.GetMesh(); m != nil {
			return m
		}
	}
	return &ztv1.Mesh{}
}

// Decode decodes the output of Canonical. The resulting document has no source positions. An unknown field is
// an error, because it means that a newer version wrote the document, and ignoring the field could change the
// document's meaning.
func Decode(canonical []byte) (*Document, error) {
	d := &ztv1.Document{}
	if err := proto.Unmarshal(canonical, d); err != nil {
		return nil, fmt.Errorf("decode document: %w", err)
	}
	doc := &Document{Document: d}
	if hasUnknown(d.ProtoReflect()) {
		return nil, fmt.Errorf("decode %s: the document has fields that this version does not support", doc.Key())
	}
	if spec := specField(d.GetKind()); spec == nil || !d.ProtoReflect().Has(spec) {
		return nil, fmt.Errorf("decode %s: the spec does not match the document's kind", doc.Key())
	}
	if d.GetMetadata() == nil {
		return nil, errors.New("decode document: metadata is missing")
	}
	return doc, nil
}

// hasUnknown reports whether m, or a message in it, has unknown fields.
func hasUnknown(m protoreflect.Message) bool {
	if len(m.GetUnknown()) > 0 {
		return true
	}
	found := false
	m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case fd.IsMap() || fd.Message() == nil:
		case fd.IsList():
			for i := range v.List().Len() {
				found = found || hasUnknown(v.List().Get(i).Message())
			}
		default:
			found = hasUnknown(v.Message())
		}
		return !found
	})
	return found
}

// TemporaryLabel marks a Grant or an Exception that opens access only until "ztctl suggest" replaces it. The mark is a
// label, because documents that come from a Kubernetes cluster keep their labels but not their annotations. It is the
// only label with the reserved prefix that spec files may set, and its value must be TemporaryValue.
const (
	TemporaryLabel = reservedPrefix + "temporary"
	TemporaryValue = "true"
)

// TemporaryAnnotation is the annotation with which earlier versions of "ztctl suggest --start" marked temporary grants.
const TemporaryAnnotation = "ztctl-suggest"

// ClosedReason is the reason of the expired copy with which "ztctl suggest" closes a temporary document.
const ClosedReason = pinnedtext.ClosedReason

// IdleReason starts the reason of a temporary document that "ztctl suggest" has kept for a caller that it has not seen
// yet. The rest of the reason names the caller.
const IdleReason = pinnedtext.IdleReason

// KeptFor returns the callers that follow IdleReason in a temporary document, or "" for any other document.
func (d *Document) KeptFor() string {
	callers, ok := pinnedtext.IdleCallers(d.GetGrant().GetReason() + d.GetException().GetReason())
	if !ok || !d.IsTemporary() {
		return ""
	}
	return callers
}

// IsTemporary reports whether the document is a Grant or an Exception that "ztctl suggest" is meant to replace.
func (d *Document) IsTemporary() bool {
	m := d.GetMetadata()
	return (d.GetGrant() != nil || d.GetException() != nil) &&
		(m.GetLabels()[TemporaryLabel] == TemporaryValue || m.GetAnnotations()[TemporaryAnnotation] == "temporary")
}

// Original returns the key of the Grant with onRequest that d is a copy of. IsApproval must be true.
func (d *Document) Original() Key {
	return Key{Kind: KindGrant, Namespace: d.Ref().Namespace, Name: d.GetGrant().GetApproval().GetGrant()}
}
