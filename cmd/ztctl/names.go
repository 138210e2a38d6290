package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/typo"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Users can omit the namespace of a workload or service whose name is unique across namespaces.

// nameLister returns the names of all documents of a kind, as namespace/name.
type nameLister func(kind string) ([]string, error)

// indexedNames returns a nameLister for the workloads, gateways and Services in a spec that was loaded from files.
func indexedNames(ix *policy.Index) nameLister {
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

// storedNames returns a nameLister for the documents stored in the cluster.
func (a *app) storedNames(ctx context.Context, c *client.Client, stale bool) nameLister {
	return func(kind string) (names []string, err error) {
		docs, _, err := a.listDocuments(ctx, c, &ztv1.ListDocumentsRequest{Kind: kind, Stale: stale})
		for _, d := range docs {
			names = append(names, d.Document.GetMetadata().GetNamespace()+"/"+d.Document.GetMetadata().GetName())
		}
		return names, err
	}
}

// resolveCaller returns the name of a workload or a gateway as namespace/name. It returns a SPIFFE ID unchanged.
func (a *app) resolveCaller(name string, list nameLister) (string, error) {
	return a.resolveName(spec.KindWorkload, name, func(kind string) ([]string, error) {
		names, err := list(kind)
		if err != nil || slices.ContainsFunc(names, func(ref string) bool { return strings.HasSuffix(ref, "/"+name) }) {
			return names, err
		}
		gateways, _ := list(spec.KindEdgeGateway) // older servers reject the kind, and have no gateways
		return append(names, gateways...), nil
	})
}

// resolveName returns the name of a document of the given kind as namespace/name.
func (a *app) resolveName(kind, name string, list nameLister) (string, error) {
	if strings.Contains(name, "/") {
		return name, nil
	}
	if a.settings.Namespace != "" {
		return a.settings.Namespace + "/" + name, nil
	}
	all, err := list(kind)
	if err != nil {
		return "", err
	}
	return uniqueMatch(strings.ToLower(kind), name, all)
}

// requestNamespace returns the default namespace for unqualified names in the given caller's request.
func (a *app) requestNamespace(caller string) string {
	if isSPIFFEID(caller) {
		return a.settings.Namespace
	}
	ns, _, _ := strings.Cut(caller, "/")
	return cmp.Or(a.settings.Namespace, ns)
}

// namespaceOfRequest is like requestNamespace. For a gateway, it looks up the request's service in all namespaces, because
// the services that a gateway calls are rarely in its own namespace.
func (a *app) namespaceOfRequest(caller, request string, list nameLister) string {
	if name := serviceIn(request); a.settings.Namespace == "" && !strings.ContainsAny(name, "/.") && !isURL(request) {
		if gateways, _ := list(spec.KindEdgeGateway); slices.Contains(gateways, caller) { // see resolveCaller
			if namespace, err := a.serviceNamespace(name, list); err == nil {
				return namespace
			}
		}
	}
	return a.requestNamespace(caller)
}

// serviceNamespace returns the namespace in which to resolve a service name. If the -n flag is set or the
// name already includes a namespace, it returns the flag's value. Otherwise, it returns the namespace of the
// only service with that name.
func (a *app) serviceNamespace(name string, list nameLister) (string, error) {
	if a.settings.Namespace != "" || name == "" || strings.Contains(name, "/") {
		return a.settings.Namespace, nil
	}
	workloads, err := list(spec.KindWorkload) // a workload that serves a port is also a service
	if err != nil {
		return "", err
	}
	services, err := list(spec.KindService)
	if err != nil {
		return "", err
	}
	full, err := uniqueMatch("service", name, append(workloads, services...))
	namespace, _, _ := strings.Cut(full, "/")
	return namespace, err
}

// uniqueMatch searches a list of namespace/name entries for the only entry with the given name. The first
// argument is the noun to use in errors, such as "workload".
func uniqueMatch(what, name string, all []string) (string, error) {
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

func isSPIFFEID(caller string) bool { return strings.HasPrefix(caller, "spiffe://") }

// workloadName returns namespace/name if id is the SPIFFE ID of a workload in trustDomain. It returns any
// other ID unchanged.
func workloadName(trustDomain, id string) string {
	if rest, ok := strings.CutPrefix(id, "spiffe://"+trustDomain+"/ns/"); ok {
		if ns, name, ok := strings.Cut(rest, "/sa/"); ok {
			return ns + "/" + name
		}
	}
	return id
}
