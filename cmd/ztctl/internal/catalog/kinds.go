package catalog

import (
	"errors"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The Kinds of values that are not names.
var (
	Text = Kind{}
	File = Kind{files: true}
)

// The Kinds of names in the spec.
var (
	Namespace           = Kind{noun: "namespace", list: namespaces, also: fixed(spec.MeshNamespace)}
	Workload            = Kind{noun: "workload", qualified: true, list: joined(refs(spec.KindWorkload, spec.KindEdgeGateway), networkGateways)}
	NamespaceOrWorkload = Kind{noun: "namespace or workload", qualified: true, list: joined(namespaces, Workload.list), also: Namespace.also}
	Caller              = Kind{noun: "workload", qualified: true, list: Workload.list, part: workloadOfCaller}
	Service             = Kind{noun: "service", qualified: true, list: fromDocuments(serviceName, spec.KindWorkload, spec.KindService), also: Workload.list}
	// Request is "METHOD SERVICE /PATH" or only a service.
	Request = Kind{noun: "service", qualified: true, list: Service.list, also: Service.also, part: serviceOfRequest, check: afterFailure}
	// RequestWords is a request that may be split into several arguments, after a caller.
	RequestWords = Kind{repeated: true, pick: wordOfRequest}
	ServiceURL   = Kind{list: fromDocuments(serviceURL, spec.KindWorkload, spec.KindService), check: never}
	Grant        = document(spec.KindGrant)
	Block        = document(spec.KindBlock).Target()
	Credential   = document(spec.KindCredential).Target()
	Gateway      = document(spec.KindEdgeGateway)
	GatewayHost  = Kind{list: fromDocuments(loginHost, spec.KindEdgeGateway), check: never}
	Provider     = Kind{noun: spec.KindIdentityProvider, list: fromDocuments(func(d *spec.Document) string { return d.Ref().Name }, spec.KindIdentityProvider)}
	// User is the subject of a login. A user need not be logged in, so only the provider is checked.
	User         = Kind{noun: Provider.noun, list: users, also: Provider.list, part: providerOfUser, partial: true}
	DocumentKind = Kind{noun: "kind", list: documentKinds, also: kindAliases, part: lowerCase, check: afterFailure}
	// Document is a document of the kind that the first argument names.
	Document = Kind{pick: documentOfKind}
)

// The Kinds of other names.
var (
	Context = Kind{noun: "context", list: contexts, check: afterFailure}

	Instance = fromAPI("instance", func(s *source, c *client.Client) ([]string, error) {
		resp, err := c.GetStatus(s.ctx, &ztv1.GetStatusRequest{Stale: s.stale}, client.NoRetry())
		proxies := slices.DeleteFunc(resp.GetProxies(), func(p *ztv1.Proxy) bool { return !s.InScope(p.Workload) })
		return each(proxies, func(p *ztv1.Proxy) string { return p.Instance + "\t" + p.Workload }), err
	})
	Server = fromAPI("server", func(s *source, c *client.Client) ([]string, error) {
		resp, err := c.ListMembers(s.ctx, &ztv1.ListMembersRequest{Stale: s.stale}, client.NoRetry())
		return app.MemberNames(resp.GetMembers()), err
	}).Unchecked() // the error for an unknown server lists all servers
	Admin = fromAPI("admin", func(s *source, c *client.Client) ([]string, error) {
		resp, err := c.ListAdmins(s.ctx, &ztv1.ListAdminsRequest{Stale: s.stale}, client.NoRetry())
		return each(resp.GetAdmins(), (*ztv1.AdminInfo).GetName), err
	})
	// Author and APIMethod are the filters of the audit log.
	Author    = Kind{noun: "admin", list: Admin.list, substring: true, partial: true}
	APIMethod = Kind{noun: "API method", list: apiMethods, substring: true, partial: true}
	JoinToken = fromAPI("join token", func(s *source, c *client.Client) ([]string, error) {
		resp, err := c.ListTokens(s.ctx, &ztv1.ListTokensRequest{Stale: s.stale}, client.NoRetry())
		return each(resp.GetTokens(), func(t *ztv1.TokenInfo) string { return t.Id + "\t" + t.Workload }), err
	})
	Root = fromAPI("root", func(s *source, c *client.Client) ([]string, error) {
		resp, err := c.GetCA(s.ctx, &ztv1.GetCARequest{}, client.NoRetry())
		return each(resp.GetRoots(), func(r *ztv1.Root) string { return r.Id + "\t" + r.State }), err
	})
	Key = fromAPI("key", func(s *source, c *client.Client) (ids []string, _ error) {
		resp, err := c.GetKeys(s.ctx, &ztv1.GetKeysRequest{}, client.NoRetry())
		for _, server := range resp.GetServers() {
			ids = append(ids, server.KeyIds...)
		}
		return ids, err
	})
	Login = fromAPI("login", func(s *source, c *client.Client) ([]string, error) {
		resp, err := c.ListSessions(s.ctx, &ztv1.ListSessionsRequest{}, client.NoRetry())
		return each(resp.GetSessions(), func(l *ztv1.Session) string { return l.Id + "\t" + l.Provider + ":" + l.Subject }), err
	})
	AccessRequest = fromAPI("access request", func(s *source, c *client.Client) ([]string, error) {
		resp, err := c.ListAccessRequests(s.ctx, &ztv1.ListAccessRequestsRequest{Stale: s.stale}, client.NoRetry())
		return each(resp.GetRequests(), func(r *ztv1.AccessRequest) string { return r.Id + "\t" + r.State + " for " + r.Grant }), err
	})
	Revision = fromAPI("revision", func(s *source, c *client.Client) ([]string, error) {
		resp, err := c.ListRevisions(s.ctx, &ztv1.ListRevisionsRequest{Stale: s.stale, Detail: ztv1.Detail_DETAIL_NAMES}, client.NoRetry())
		return each(resp.GetRevisions(), func(r *ztv1.Revision) string {
			return strconv.FormatUint(r.Revision, 10) + "\t" + r.Who + " " + r.Message
		}), err
	}).Unchecked()
	Decision = fromAPI("decision", recentDenials).Unchecked()
)

func each[T any](items []T, name func(T) string) (names []string) {
	for _, item := range items {
		if n := name(item); n != "" {
			names = append(names, n)
		}
	}
	return names
}

func fixed(names ...string) lister {
	return func(*source, string) ([]string, error) { return slices.Clone(names), nil }
}

// joined combines listers, which may be nil.
func joined(lists ...lister) lister {
	return func(s *source, namespace string) (all []string, _ error) {
		for _, list := range lists {
			if list == nil {
				continue
			}
			names, err := list(s, namespace)
			if err != nil {
				return nil, err
			}
			all = append(all, names...)
		}
		return all, nil
	}
}

// fromAPI returns the Kind of names that a server lists. They occur only as the targets of commands.
func fromAPI(noun string, list func(*source, *client.Client) ([]string, error)) Kind {
	return Kind{noun: noun, check: afterFailure, list: func(s *source, _ string) ([]string, error) {
		c, err := s.connect()
		if err != nil {
			return nil, err
		}
		return list(s, c)
	}}
}

// fromDocuments lists a name for each document of some kinds. The function returns "" to skip a document.
func fromDocuments(name func(*spec.Document) string, kinds ...string) lister {
	return func(s *source, namespace string) ([]string, error) {
		docs, err := s.documents(namespace, kinds...)
		return each(docs, name), err
	}
}

func refs(kinds ...string) lister {
	return fromDocuments(func(d *spec.Document) string { return d.Ref().String() }, kinds...)
}

// networkGateways lists the gateways that the Mesh declares.
func networkGateways(s *source, namespace string) (out []string, err error) {
	if namespace != "" && namespace != spec.MeshNamespace {
		return nil, nil
	}
	meshes, err := s.documents(spec.MeshNamespace, spec.KindMesh)
	for _, m := range meshes {
		out = append(out, each(spec.NetworkGateways(m.GetMesh()), func(d *spec.Document) string { return d.Ref().String() })...)
	}
	return out, err
}

func document(kind string) Kind { return Kind{noun: kind, qualified: true, list: refs(kind)} }

// namespaces includes the cluster's emptied namespaces, which still occur in the history and the audit log.
func namespaces(s *source, _ string) ([]string, error) {
	if len(s.paths) > 0 {
		docs, err := s.documentsInFiles()
		return each(docs, func(d *spec.Document) string { return d.Ref().Namespace }), err
	}
	c, err := s.connect()
	if err != nil {
		return nil, err
	}
	resp, err := c.ListDocuments(s.ctx, &ztv1.ListDocumentsRequest{PageSize: 1, Stale: s.stale}, client.NoRetry())
	return slices.Sorted(maps.Keys(resp.GetNamespaces())), err
}

func serviceName(d *spec.Document) string {
	if d.GetService() == nil && len(d.GetWorkload().GetServes()) == 0 {
		return ""
	}
	return d.Ref().String()
}

func serviceURL(d *spec.Document) string {
	if serviceName(d) == "" || d.GetService().GetExternal() != nil {
		return ""
	}
	return "http://" + d.Ref().Name + "." + d.Ref().Namespace + ".mesh/"
}

func loginHost(d *spec.Document) string { return d.GetEdgeGateway().GetLogin().GetHost() }

// workloadOfCaller skips the callers that are not workloads of this mesh.
func workloadOfCaller(s *source, caller string) string {
	if resolve.IsSPIFFEID(caller) && len(s.paths) == 0 {
		if c, err := s.connect(); err == nil {
			caller = resolve.WorkloadName(c.Context().TrustDomain, caller)
		}
	}
	if _, err := netip.ParseAddr(caller); err == nil || strings.ContainsAny(caller, ": ") || caller == "plaintext" || caller == "unknown" {
		return ""
	}
	return caller
}

func serviceOfRequest(_ *source, request string) string {
	if name := resolve.ServiceIn(request); !resolve.IsURL(request) && !strings.Contains(name, ".") && !slices.Contains(methods, name) {
		return name
	}
	return ""
}

var methods = []string{"GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS", "TCP"}

func wordOfRequest(args []string) Kind {
	switch len(args) {
	case 1: // a method, or the whole request
		k := Request
		k.list, k.also = fixed(methods...), joined(Service.list, Service.also)
		return k
	case 2:
		return Request
	}
	return Text
}

func users(s *source, _ string) ([]string, error) {
	if len(s.paths) > 0 {
		return nil, nil
	}
	c, err := s.connect()
	if err != nil {
		return nil, err
	}
	resp, err := c.ListSessions(s.ctx, &ztv1.ListSessionsRequest{}, client.NoRetry())
	return each(resp.GetSessions(), func(l *ztv1.Session) string { return l.Provider + ":" + l.Subject + "\t" + l.Email }), err
}

func providerOfUser(_ *source, user string) string {
	if provider, _, ok := strings.Cut(user, ":"); ok {
		return provider
	}
	return ""
}

func documentKinds(*source, string) ([]string, error) {
	return each(spec.Kinds(), strings.ToLower), nil
}

func aliasesOf(kind string) []string {
	k, _ := spec.LookupKind(kind)
	if k.Short == "" {
		return []string{strings.ToLower(kind), k.Plural()}
	}
	return []string{strings.ToLower(kind), k.Plural(), k.Short, k.Short + "s"}
}

func kindAliases(*source, string) (all []string, _ error) {
	for _, kind := range spec.Kinds() {
		all = append(all, aliasesOf(kind)...)
	}
	return all, nil
}

func lowerCase(_ *source, value string) string { return strings.ToLower(value) }

func documentOfKind(args []string) Kind {
	for _, kind := range spec.Kinds() {
		if slices.Contains(aliasesOf(kind), strings.ToLower(args[0])) {
			return document(kind).Target()
		}
	}
	return Text
}

func contexts(s *source, _ string) ([]string, error) {
	path, err := s.Settings.ContextsFile()
	if err != nil {
		return nil, err
	}
	all, err := identity.LoadContexts(path)
	if err != nil {
		return nil, err
	}
	return each(all.Contexts, func(x identity.Context) string { return x.Name }), nil
}

func apiMethods(*source, string) (names []string, _ error) {
	for _, m := range ztv1.AdminService_ServiceDesc.Methods {
		names = append(names, m.MethodName)
	}
	return names, nil
}

// recentDenials lists the decision IDs of some denied requests from the last hour.
func recentDenials(s *source, c *client.Client) (ids []string, _ error) {
	enough := errors.New("enough IDs")
	req := &ztv1.ListDecisionsRequest{Since: timestamppb.New(s.Now().Add(-time.Hour)), Verdict: ztv1.Verdict_VERDICT_DENIED}
	_, _ = s.Reader(c).Decisions(s.ctx, req, func(r *ztv1.DecisionRecord) error { // a partial list is useful too
		if len(r.Ids) > 0 {
			ids = append(ids, slices.Max(r.Ids)+"\t"+r.Method+" "+r.Host+r.Path)
		}
		if len(ids) == 50 {
			return enough
		}
		return nil
	})
	return ids, nil
}
