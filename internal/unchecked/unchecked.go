// Package unchecked marks the Kubernetes objects that "ztctl onboard" has generated without reading the existing ones, so
// that the servers' admission webhook can keep "kubectl apply" from overwriting policy with them.
//
// The mark stays on the object after it is applied. It therefore holds a digest of the generated spec, which tells the
// generated content from a later edit.
package unchecked

import (
	"crypto/sha256"
	"encoding/hex"
	"iter"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Annotation is the key of the mark.
const Annotation = "onboard.ztmesh.dev/unchecked"

// Mark returns a copy of a document that has the mark.
func Mark(d *spec.Document) *spec.Document {
	out := Unmark(d)
	if out.Metadata.Annotations == nil {
		out.Metadata.Annotations = map[string]string{}
	}
	out.Metadata.Annotations[Annotation] = digest(d)
	return out
}

// Unmark returns a copy of a document that lacks the mark.
func Unmark(d *spec.Document) *spec.Document {
	out := &spec.Document{Document: proto.CloneOf(d.Document)}
	delete(out.GetMetadata().GetAnnotations(), Annotation)
	return out
}

func digest(d *spec.Document) string {
	content := Unmark(d)
	content.Metadata = nil
	sum := sha256.Sum256(spec.Canonical(content))
	return hex.EncodeToString(sum[:8])
}

// Overwrites reports whether an update replaces an object's spec with marked output. Marked output may replace earlier marked
// output that nobody has edited. The marks are the values of the objects' Annotation.
func Overwrites(old, next *spec.Document, oldMark, nextMark string) bool {
	before, after := digest(old), digest(next)
	isOutput := nextMark != "" && (nextMark != oldMark || nextMark == after)
	return isOutput && before != after && before != oldMark
}

// Reopens reports whether a new object has the mark and would open a port that already has a permanent Grant. The stored
// parameter lists the documents in the object's namespace.
func Reopens(d *spec.Document, mark string, stored iter.Seq[*spec.Document]) bool {
	if !d.IsTemporary() || mark != digest(d) {
		return false
	}
	services, ports := destinations(d)
	for other := range stored {
		if other.GetGrant() == nil || other.IsTemporary() {
			continue
		}
		if s, p := destinations(other); overlap(services, s) && (len(ports) == 0 || len(p) == 0 || overlap(ports, p)) {
			return true
		}
	}
	return false
}

// destinations returns the services and the port names of a Grant or an Exception. An empty list of ports means all of them.
func destinations(d *spec.Document) (services []spec.Ref, ports []string) {
	to := d.GetGrant().GetTo()
	ports = slices.Clone(to.GetPorts())
	for _, name := range append(slices.Clip(to.GetServices()), d.GetException().GetSubject()) {
		if service, port, err := spec.ParseServicePort(name, d.Ref().Namespace); err == nil {
			if services = append(services, service); port != "" {
				ports = append(ports, port)
			}
		}
	}
	return services, ports
}

func overlap[E comparable](a, b []E) bool {
	return slices.ContainsFunc(a, func(e E) bool { return slices.Contains(b, e) })
}
