package spec

import (
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// baseFormat is the default log format of a field. It applies if the field has no since_format option in
// spec.proto.
const baseFormat = 3

// egressFormat is the log format that introduced wildcard hosts, and TCP services with several hosts.
const egressFormat = 5

// identityFormat is the log format that introduced forwarded list claims, and sourceCIDRs in grants for gateways.
const identityFormat = 6

// sinceFormat returns the since_format option of a field, or zero if the field has none.
func sinceFormat(fd protoreflect.FieldDescriptor) uint32 {
	return proto.GetExtension(fd.Options(), ztv1.E_SinceFormat).(uint32)
}

// valuesSince lists values that were added to existing fields, with the log format that introduced each
// value. A document that contains such a value requires that format, because an older server would decode the
// document without an error but misinterpret it.
var valuesSince = map[protoreflect.FullName]map[string]uint32{
	"zt.v1alpha1.Claim.kind": {"words": 4, "number": 4},
}

// Format returns the oldest log format that supports the document, and the path of the first field that
// requires that format. The path is empty if the base format is sufficient.
func (d *Document) Format() (format uint32, path string) {
	if format, path = formatOf(d.ProtoReflect()); format < consentFormat && d.isConsent() {
		return consentFormat, "spec.subject"
	}
	return format, path
}

func formatOf(m protoreflect.Message) (format uint32, path string) {
	format = baseFormat
	m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		name := pathName(fd)
		// The Range method visits fields in random order, so choose the path that sorts first to keep the
		// result deterministic.
		found := func(since uint32, at string) {
			if since > format || since == format && since > baseFormat && at < path {
				format, path = since, at
			}
		}
		found(sinceFormat(fd), name)
		if e, ok := m.Interface().(*ztv1.External); ok && name == "hosts" && hostsNeedEgressFormat(e) {
			found(egressFormat, name)
		}
		if c, ok := m.Interface().(*ztv1.KubernetesCluster); ok && name == "owns" && slices.ContainsFunc(c.GetOwns(), IsNamespacePattern) {
			found(ownsPatternsFormat, name)
		}
		if t, ok := m.Interface().(*ztv1.Test); ok && name == "request" && IsURLRequest(t.GetRequest()) {
			found(urlTestFormat, name)
		}
		if hasNewWildcard(m.Interface(), name) {
			found(wildcardFormat, name)
		}
		if g, ok := m.Interface().(*ztv1.Grant); ok && name == "when" && LimitsClients(g) {
			found(identityFormat, "when.sourceCIDRs")
		}
		if p, ok := m.Interface().(*ztv1.IdentityProvider); ok && name == "forward" && forwardedList(p) != "" {
			found(identityFormat, keyPath("forward.headers", forwardedList(p)))
		}
		switch {
		case fd.IsMap():
		case fd.Message() != nil && fd.IsList():
			for i := range v.List().Len() {
				if since, at := formatOf(v.List().Get(i).Message()); at != "" {
					found(since, fieldPath(itemPath(name, i), at))
				}
			}
		case fd.Message() != nil:
			if since, at := formatOf(v.Message()); at != "" {
				found(since, fieldPath(name, at))
			}
		case !fd.IsList() && valuesSince[fd.FullName()] != nil:
			found(valuesSince[fd.FullName()][v.String()], name)
		}
		return true
	})
	return format, path
}
