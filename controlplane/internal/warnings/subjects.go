package warnings

import (
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// about assigns a warning to the namespace of a resource, and returns the warning. The resources are given as
// namespace/name. It omits the related resources of other namespaces, because the warning does not concern them.
func about(w *ztv1.Warning, resource string, related ...string) *ztv1.Warning {
	namespace := namespaceOf(resource)
	w.Namespaces, w.Resources = []string{namespace}, []string{resource}
	for _, name := range related {
		if namespaceOf(name) == namespace {
			w.Resources = append(w.Resources, name)
		}
	}
	return w
}

// aboutAccess is like about for a Grant or an Exception, with the callers and services that the document names. If the
// document names none of its namespace's services, the warning concerns the whole namespace.
func aboutAccess(w *ztv1.Warning, v *view.View, key spec.Key) *ztv1.Warning {
	w.Namespaces = []string{key.Namespace}
	d, ok := v.Document(key)
	if !ok {
		return w
	}
	own := func(list ...string) (out []string) {
		for _, name := range list {
			if ref, _, err := spec.ParseServicePort(name, key.Namespace); err == nil && ref.Namespace == key.Namespace {
				out = append(out, names(append([]spec.Ref{ref}, v.Index.Resolve(ref)...))...)
			}
		}
		return out
	}
	services, from := append(own(d.GetGrant().GetTo().GetServices()...), own(d.GetException().GetSubject())...), d.GetGrant().GetFrom()
	if services == nil {
		return w
	}
	return about(w, nameOf(key), slices.Concat(services, own(from.GetWorkloads()...), own(from.GetGateways()...))...)
}

func names(refs []spec.Ref) (out []string) {
	for _, ref := range refs {
		out = append(out, ref.String())
	}
	return out
}

// nameOf returns the "namespace/name" of a document.
func nameOf(key spec.Key) string { return key.Namespace + "/" + key.Name }

// namespaceOf returns the namespace of a "namespace/name".
func namespaceOf(name string) string {
	namespace, _, _ := strings.Cut(name, "/")
	return namespace
}

// sorted returns a sorted copy of a list without duplicates.
func sorted(list []string) []string { return slices.Compact(slices.Sorted(slices.Values(list))) }
