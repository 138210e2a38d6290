// Package resolve interprets the names and requests on a ztctl command line. It finds the workload or service that a
// short name refers to, and parses the request that "ztctl can" and "ztctl why" evaluate.
package resolve

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/typo"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Users can omit the namespace of a workload or service whose name is unique across namespaces.

// NameLister returns the names of all documents of a kind, as namespace/name.
type NameLister func(kind string) ([]string, error)

// IndexedNames returns a NameLister for the workloads, gateways and Services in a spec that was loaded from files.
func IndexedNames(ix *policy.Index) NameLister {
	return func(kind string) (names []string, err error) {
		if kind == spec.KindService {
			ix.Services(func(ref spec.Ref) bool {
				names = append(names, ref.String())
				return true
			})
			return names, nil
		}
		if kind == spec.KindEdgeGateway {
			ix.Gateways(func(g *policy.Gateway) bool {
				names = append(names, g.Ref.String())
				return true
			})
			return names, nil
		}
		ix.Workloads(func(w *policy.Workload) bool {
			names = append(names, w.Ref.String())
			return true
		})
		return names, nil
	}
}

// StoredNames returns a NameLister for the documents stored in the cluster.
func StoredNames(ctx context.Context, a *app.App, c *client.Client, stale bool) NameLister {
	return func(kind string) (names []string, err error) {
		docs, _, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{Kind: kind, Stale: stale})
		for _, d := range docs {
			names = append(names, d.Document.GetMetadata().GetNamespace()+"/"+d.Document.GetMetadata().GetName())
		}
		return names, err
	}
}

// Caller returns the name of a workload or a gateway as namespace/name. It returns a SPIFFE ID unchanged.
func Caller(a *app.App, name string, list NameLister) (string, error) {
	return Name(a, spec.KindWorkload, name, func(kind string) ([]string, error) {
		names, err := list(kind)
		if err != nil || slices.ContainsFunc(names, func(ref string) bool { return strings.HasSuffix(ref, "/"+name) }) {
			return names, err
		}
		gateways, _ := list(spec.KindEdgeGateway) // older servers reject the kind, and have no gateways
		return append(names, gateways...), nil
	})
}

// Name returns the name of a document of the given kind as namespace/name.
func Name(a *app.App, kind, name string, list NameLister) (string, error) {
	if strings.Contains(name, "/") {
		return name, nil
	}
	if a.Settings.Namespace != "" {
		return a.Settings.Namespace + "/" + name, nil
	}
	all, err := list(kind)
	if err != nil {
		return "", err
	}
	return UniqueMatch(strings.ToLower(kind), name, all)
}

// requestNamespace returns the default namespace for unqualified names in the given caller's request.
func requestNamespace(a *app.App, caller string) string {
	if IsSPIFFEID(caller) {
		return a.Settings.Namespace
	}
	ns, _, _ := strings.Cut(caller, "/")
	return cmp.Or(a.Settings.Namespace, ns)
}

// NamespaceOfRequest is like requestNamespace. For a gateway, it looks up the request's service in all namespaces, because
// the services that a gateway calls are rarely in its own namespace.
func NamespaceOfRequest(a *app.App, caller, request string, list NameLister) string {
	if name := ServiceIn(request); a.Settings.Namespace == "" && !strings.ContainsAny(name, "/.") && !IsURL(request) {
		if gateways, _ := list(spec.KindEdgeGateway); slices.Contains(gateways, caller) { // see Caller
			if namespace, err := ServiceNamespace(a, name, list); err == nil {
				return namespace
			}
		}
	}
	return requestNamespace(a, caller)
}

// ServiceNamespace returns the namespace in which to resolve a service name. If the -n flag is set or the
// name already includes a namespace, it returns the flag's value. Otherwise, it returns the namespace of the
// only service with that name.
func ServiceNamespace(a *app.App, name string, list NameLister) (string, error) {
	if a.Settings.Namespace != "" || name == "" || strings.Contains(name, "/") {
		return a.Settings.Namespace, nil
	}
	workloads, err := list(spec.KindWorkload) // a workload that serves a port is also a service
	if err != nil {
		return "", err
	}
	services, err := list(spec.KindService)
	if err != nil {
		return "", err
	}
	full, err := UniqueMatch("service", name, append(workloads, services...))
	namespace, _, _ := strings.Cut(full, "/")
	return namespace, err
}

// UniqueMatch searches a list of namespace/name entries for the only entry with the given name. The first
// argument is the noun to use in errors, such as "workload".
func UniqueMatch(what, name string, all []string) (string, error) {
	found := slices.DeleteFunc(slices.Clone(all), func(ref string) bool { return !strings.HasSuffix(ref, "/"+name) })
	slices.Sort(found)
	switch found = slices.Compact(found); len(found) {
	case 0:
		err := fmt.Errorf("%s %q not found in any namespace", what, name)
		names := make([]string, len(all))
		for i, ref := range all {
			_, names[i], _ = strings.Cut(ref, "/")
		}
		if near := typo.Nearest(name, names); near != "" {
			return "", cli.WithHint(err, "did you mean %s?", all[slices.Index(names, near)])
		}
		return "", cli.WithHint(err, "run \"ztctl get %ss\" to list the available names", what)
	case 1:
		return found[0], nil
	}
	return "", cli.WithHint(fmt.Errorf("%s %q exists in several namespaces: %s", what, name, strings.Join(found, ", ")), "use the form NAMESPACE/NAME, or select a namespace with -n")
}

// IsSPIFFEID reports whether a caller is given as a SPIFFE ID instead of a name.
func IsSPIFFEID(caller string) bool { return strings.HasPrefix(caller, "spiffe://") }

// WorkloadName returns namespace/name if id is the SPIFFE ID of a workload in trustDomain. It returns any
// other ID unchanged.
func WorkloadName(trustDomain, id string) string {
	if rest, ok := strings.CutPrefix(id, "spiffe://"+trustDomain+"/ns/"); ok {
		if ns, name, ok := strings.Cut(rest, "/sa/"); ok {
			return ns + "/" + name
		}
	}
	return id
}
