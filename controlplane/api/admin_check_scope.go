package api

import (
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/typo"
	"github.com/ztmesh/ztmesh/internal/warnscope"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// checkScope selects the part of the mesh that a Check call covers.
type checkScope struct {
	limited    bool
	namespaces []string
	names      []string // a workload, or a Service with its workloads; nil selects whole namespaces
}

// scopeOf validates the names in a request, so that a typo cannot pass a check.
func (q *whyQuery) scopeOf(req *ztv1.CheckRequest) (scope checkScope, err error) {
	scope.namespaces, scope.limited = q.ownNamespaces()
	namespace := req.Namespace
	if req.Workload != "" {
		ref, err := spec.ParseRef(req.Workload, namespace)
		if err != nil {
			return scope, apierr.Errorf(codes.InvalidArgument, "workload: %s", err)
		}
		if scope.names, err = q.namesOf(ref); err != nil {
			return scope, err
		}
		namespace = ref.Namespace
	}
	if scope.limited = scope.limited || namespace != ""; namespace == "" {
		return scope, nil
	}
	if all := slices.Sorted(maps.Keys(maps.Collect(q.state.Namespaces()))); !slices.Contains(all, namespace) {
		return scope, notFound("namespace", namespace, all)
	}
	if scope.namespaces = []string{namespace}; !q.sees(namespace) {
		return scope, apierr.Errorf(codes.PermissionDenied, "you may check only your own namespaces")
	}
	return scope, nil
}

// namesOf returns the name of a workload or gateway, or those of a Service and its workloads.
func (q *whyQuery) namesOf(ref spec.Ref) ([]string, error) {
	var all []string
	q.view.Index.WorkloadsAndGateways(func(w *policy.Workload) bool {
		all = append(all, w.Ref.String())
		return true
	})
	q.view.Index.Services(func(service spec.Ref) bool {
		all = append(all, service.String())
		return true
	})
	if !slices.Contains(all, ref.String()) {
		return nil, notFound("workload or service", ref.String(), all)
	}
	names := []string{ref.String()}
	for _, member := range q.view.Index.Resolve(ref) {
		names = append(names, member.String())
	}
	return names, nil
}

func notFound(what, name string, all []string) error {
	if near := typo.Nearest(name, all); near != "" {
		return apierr.Errorf(codes.NotFound, "there is no %s %q; did you mean %s?", what, name, near)
	}
	return apierr.Errorf(codes.NotFound, `there is no %s %q; "ztctl get" lists the stored documents`, what, name)
}

// has reports whether the scope includes a workload or service, given as namespace/name.
func (s checkScope) has(name string) bool {
	if s.names != nil {
		return slices.Contains(s.names, name)
	}
	return s.hasNamespaceOf(name)
}

func (s checkScope) hasNamespaceOf(name string) bool {
	namespace, _, _ := strings.Cut(name, "/")
	return !s.limited || slices.Contains(s.namespaces, namespace)
}

// ofWarnings returns the scope in the form that selects warnings.
func (s checkScope) ofWarnings() *warnscope.Scope {
	if !s.limited {
		return nil
	}
	return &warnscope.Scope{Namespaces: s.namespaces, Resources: s.names}
}

// limit removes the parts of a status that are outside the scope. The status must already have only the scope's warnings.
func (s checkScope) limit(st *ztv1.GetStatusResponse) {
	if !s.limited {
		return
	}
	st.Proxies = slices.DeleteFunc(st.Proxies, func(p *ztv1.Proxy) bool { return !s.has(p.Workload) })
	st.Certificates = slices.DeleteFunc(st.Certificates, func(c *ztv1.GatewayCertificate) bool { return !s.has(c.Gateway) })
	st.LeftBehind = slices.DeleteFunc(st.LeftBehind, func(l *ztv1.LeftBehind) bool { return !s.hasNamespaceOf(l.Namespace) })
	var hosts []*ztv1.UnresolvedHost
	for _, h := range st.Unresolved {
		own := proto.CloneOf(h)
		own.NamedBy = slices.DeleteFunc(own.NamedBy, func(document string) bool {
			_, name, _ := strings.Cut(document, " ")
			return !s.hasNamespaceOf(name) && namespaceOf(name) != spec.MeshNamespace
		})
		if len(own.NamedBy) > 0 {
			hosts = append(hosts, own)
		}
	}
	if st.Unresolved = hosts; st.Spire != nil {
		st.Spire.Problems = slices.DeleteFunc(st.Spire.Problems, func(p *ztv1.SPIREProblem) bool { return p.Workload != "" && !s.has(p.Workload) })
	}
	for n, k := range st.Kubernetes {
		st.Kubernetes[n] = &ztv1.KubernetesStatus{Cluster: k.Cluster, Connected: k.Connected, Pods: k.Pods}
		for _, w := range k.Warnings {
			// The problems of a whole cluster are for its operators, and the scope may have no pods there.
			if own := st.Kubernetes[n]; len(w.Namespaces) > 0 && s.ofWarnings().Includes(w) {
				own.Problems, own.Warnings = append(own.Problems, w.Message), append(own.Warnings, w)
			}
		}
	}
}
