// Package unchecked marks the Kubernetes objects that "ztctl onboard" has generated without reading the existing ones, so
// that the servers' admission webhook can keep "kubectl apply" from overwriting policy with them.
//
// The mark stays on the object after it is applied. It therefore holds a digest of the generated spec, which tells the
// generated content from a later edit.
package unchecked

import (
	"crypto/sha256"
	"encoding/hex"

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
