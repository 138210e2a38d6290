package api

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The "may" method checks that the calling admin is allowed to change a namespace, and that the key presented
// in this call is still accepted.
//
// Handlers must pass the state that they act on, because the call's initial authorization can be out of date.
// Since that authorization, the admin may have lost permissions, or the admin's name may have been assigned
// to someone else.
func (s *Server) may(ctx context.Context, st *state.State, namespace string) error {
	c := callOf(ctx)
	a, ok := s.adminOf(st, c.principal.Name)
	if ok && !state.AcceptsKey(a, c.key) {
		return rejectKey(c.principal)
	}
	if roleCovers(a, namespace) {
		return nil
	}
	return apierr.Errorf(codes.PermissionDenied, "%s may not change namespace %q; ask an admin to grant you the editor role for this namespace", c.principal, namespace)
}

// roleCovers reports whether an admin's role permits changing a namespace. The admin may be nil.
func roleCovers(a *logv1.Admin, namespace string) bool {
	return a.GetRole() == "admin" || a.GetRole() == "editor" && slices.Contains(a.GetNamespaces(), namespace)
}

// authorize checks a call against the methods table.
func (s *Server) authorize(c call, fullMethod string) (call, method, error) {
	m, known := methods[fullMethod]
	if !known {
		return c, m, apierr.Errorf(codes.PermissionDenied, "unknown method")
	}
	if m.caller == RoleNobody {
		return c, m, nil
	}
	if c.principal.Role == RoleNobody {
		return c, m, apierr.Errorf(codes.Unauthenticated, "a client certificate is required")
	}
	if c.principal.Role != m.caller {
		return c, m, apierr.Errorf(codes.PermissionDenied, "%s may not call this method", c.principal)
	}
	if m.caller == RoleAdmin {
		st := s.cfg.Log.State()
		c.admin, _ = st.Admin(c.principal.Name)
		admin := s.currentRights(st, c.admin)
		if admin == nil {
			return c, m, errNoRole(c.principal)
		}
		// Check the login's expiration against the wall clock instead of the time in the replicated state.
		// The state's time advances only when entries are applied, so on an idle cluster an expired login
		// would stay valid.
		if end := admin.GetExpires(); end != nil && !s.cfg.Now().Before(end.AsTime()) {
			return c, m, errLoginExpired(c.principal)
		}
		if !m.right.of(admin.GetRole()) {
			return c, m, apierr.Errorf(codes.PermissionDenied, "%s has the %s role, but this operation requires a more privileged role", c.principal, admin.GetRole())
		}
	}
	if err := s.checkKey(c); err != nil || m.caller != RoleNode || openWhileBlocked[fullMethod] {
		return c, m, err
	}
	i, _ := s.cfg.Log.State().Instance(c.principal.Name)
	return c, m, s.checkInstanceBlock(i)
}

// authorizeCurrent is like authorize, but the server first catches up with the cluster if its state would reject
// the caller. That includes an instance that is not enrolled, which the handlers reject. Repeated checks during
// a call need only authorize, because a state that has accepted the caller cannot predate the credential.
func (s *Server) authorizeCurrent(ctx context.Context, c call, fullMethod string) (authorized call, err error) {
	behind := s.follower.Check(ctx, func() bool {
		known := c.principal.Role != RoleNode || s.isEnrolled(c)
		var m method
		authorized, m, err = s.authorize(c, fullMethod)
		if m.caller == RoleNobody || m.caller != c.principal.Role {
			return true // the result does not depend on the state
		}
		return known && err == nil
	})
	return authorized, cmp.Or(behind, err)
}

// reauthorizeEvery is the interval at which the caller of an idle stream is reauthorized.
const reauthorizeEvery = time.Second

// whileAllowed returns a context that is canceled when the caller is no longer authorized. The authorization
// error becomes the context's cause.
func whileAllowed(ctx context.Context, reauthorize func() error) (context.Context, context.CancelFunc) {
	ctx, end := context.WithCancelCause(ctx)
	go func() {
		tick := time.NewTicker(reauthorizeEvery)
		defer tick.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-tick.C:
				if err := reauthorize(); err != nil {
					end(err)
				}
			}
		}
	}()
	return ctx, func() { end(nil) }
}

// scope specifies how much of a method's data an editor may read. Documents, status and history are shared by
// all admins. A namespace's traffic data and secrets are private, and other namespaces' editors must not see
// them. Viewers and admins may read all namespaces.
type scope int

const (
	// readsNothing marks a method that is not a read, or that editors cannot call.
	readsNothing scope = iota
	// readsShared marks a method that returns no private data.
	readsShared
	// readsRedacted marks a method that returns shared data with a few private details. The redact function
	// removes those details from each response.
	readsRedacted
	// readsOwn marks a method that returns private data. Its handler must select the data with Server.sees.
	// The call fails if the handler responds without having called Server.sees.
	readsOwn
)

// wholeMesh is the namespace of data that belongs to no namespace, such as a server's join token. Editors
// cannot read such data.
const wholeMesh = ""

// The "sees" method returns a function that reports whether the caller may read data about a set of
// namespaces. For a caller with the editor role, the role must cover at least one of the namespaces. Callers
// with any other role may read all data.
func (s *Server) sees(ctx context.Context, st *state.State) (func(namespaces ...string) bool, error) {
	c := callOf(ctx)
	a, ok := s.adminOf(st, c.principal.Name)
	switch {
	case !ok:
		return nil, errNoRole(c.principal)
	case !state.AcceptsKey(a, c.key):
		return nil, rejectKey(c.principal)
	}
	if c.filtered != nil {
		c.filtered.Store(true)
	}
	return func(namespaces ...string) bool {
		return a.Role != "editor" || slices.ContainsFunc(namespaces, func(ns string) bool { return slices.Contains(a.Namespaces, ns) })
	}, nil
}

// withinScope enforces a method's scope on one of its responses, and returns the response to send.
func (s *Server) withinScope(ctx context.Context, resp any) (any, error) {
	switch c := callOf(ctx); methods[c.method].reads {
	case readsOwn:
		if !c.filtered.Load() {
			return nil, fmt.Errorf("%s did not select the data that the caller may read", c.method)
		}
	case readsRedacted:
		sees, err := s.sees(ctx, s.cfg.Log.State())
		if err != nil || sees(wholeMesh) {
			return resp, err
		}
		return redact(resp, sees)
	case readsNothing, readsShared:
	}
	return resp, nil
}

// redact returns a copy of a response without the private details of the namespaces that an editor may not
// read.
func redact(resp any, sees func(...string) bool) (any, error) {
	switch r := resp.(type) {
	case *ztv1.WatchReceiptResponse:
		r = proto.CloneOf(r)
		for _, p := range r.Proxies {
			if !sees(namespaceOf(p.Workload)) {
				p.Cuts = nil
			}
		}
		listed := len(r.OpenStreams)
		r.OpenStreams = slices.DeleteFunc(r.OpenStreams, func(o *ztv1.OpenStreams) bool { return !sees(namespaceOf(o.Workload)) })
		r.OpenStreamsOmitted += uint32(listed - len(r.OpenStreams))
		return r, nil
	case *ztv1.GetCAResponse:
		r = proto.CloneOf(r)
		for _, root := range r.Roots {
			for _, a := range root.Affected {
				if a.Kind == "token" && !sees(namespaceOf(a.Workload)) {
					a.Name, a.Workload = "(hidden)", ""
				}
			}
		}
		return r, nil
	}
	return nil, fmt.Errorf("cannot redact a response of type %T", resp)
}

// trafficFilter decides which recorded calls an admin may read.
type trafficFilter struct {
	index *policy.Index
	sees  func(namespaces ...string) bool
}

// recordedCall identifies the two ends of a call that a proxy has reported.
type recordedCall struct {
	caller   string // a SPIFFE ID or an IP address
	service  string // namespace/name
	host     string // the host that the caller requested, if known
	http     bool   // whether the call is an HTTP request
	byCaller bool   // whether the caller's own proxy reported the call
}

// shows reports whether the admin may read a call. A call belongs to the caller's namespace, and usually also
// to the service's namespace.
//
// The exception is a call to a host outside the mesh. Any namespace can declare any host in an external
// service, so the service's namespace may read the call only if the caller has accepted the service. The
// decision also depends on the recorded host and protocol, because the namespace could otherwise replace its
// external service with a workload or a TCP service of the same name.
func (f trafficFilter) shows(c recordedCall) bool {
	caller, _ := f.index.WorkloadOf(c.caller)
	if f.sees(caller.Namespace) {
		return true
	}
	service, err := spec.ParseRef(c.service, "")
	if err != nil || !f.sees(service.Namespace) {
		return false
	}
	if _, isGateway := f.index.GatewayCaller(c.caller); isGateway || !c.byCaller { // a gateway names the backend of the namespace's own route
		return true
	}
	if e, external := f.index.External(service); external {
		return !f.index.Unaccepted(caller, service) && (e.Protocol != policy.TCP || !c.http)
	}
	named, _, ok := f.index.ServiceOfCall(caller, c.host)
	return ok && named == service
}

func (f trafficFilter) showsDenial(d *ztv1.Denial) bool {
	return f.shows(recordedCall{caller: d.Caller, service: d.Service, host: d.Host, http: d.Method != "", byCaller: d.Host != ""})
}

func (f trafficFilter) showsRecord(r *ztv1.DecisionRecord) bool {
	return f.shows(recordedCall{caller: r.Caller, service: r.Service, host: r.Host, http: !r.Tcp, byCaller: r.ByCaller})
}

func (f trafficFilter) showsDifference(d *ztv1.ShadowDifference) bool {
	service, _ := spec.ParseRef(d.Service, "")
	_, inMesh := f.index.Workload(service)
	return f.shows(recordedCall{caller: d.Caller, service: d.Service, http: d.Method != "", byCaller: !inMesh})
}
