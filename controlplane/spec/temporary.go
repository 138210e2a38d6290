package spec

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
const ClosedReason = "closed by ztctl suggest; this document has expired and can be deleted"

// IsTemporary reports whether the document is a Grant or an Exception that "ztctl suggest" is meant to replace.
func (d *Document) IsTemporary() bool {
	m := d.GetMetadata()
	return (d.GetGrant() != nil || d.GetException() != nil) &&
		(m.GetLabels()[TemporaryLabel] == TemporaryValue || m.GetAnnotations()[TemporaryAnnotation] == "temporary")
}
