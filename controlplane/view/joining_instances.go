package view

import (
	"net/netip"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// An instance is joining from its enrollment until shortly after its agent is first ready. Its application may be serving
// callers all along, so they switch to mutual TLS in two steps:
//
//  1. Until the instance intercepts, its address does not select it, and callers keep dialing the application.
//  2. Then its address selects it, and its Exceptions admit the callers that have not received this change yet.
//
// Before the rules are loaded, the peers' TLS health checks reach the application, which may log protocol errors. An HTTP
// connection that opens between the steps stays in plaintext, and is denied after step 2 until the caller reconnects.

// staysDirect reports whether a caller must keep dialing a port of an instance without its proxy.
func staysDirect(ix *policy.Index, c Caller, i *logv1.Instance, p *policy.Port) bool {
	return i.Joining && !i.Intercepts && ix.OpenWhileJoining(workloadOf(i), p.Name, c.Namespace)
}

// JoiningAddresses returns the addresses on which the joining instances of a workload listen. It includes the further
// addresses of every instance that does not intercept yet, because callers still dial them without TLS.
func JoiningAddresses(st *state.State, workload spec.Ref) (out []netip.Addr) {
	for i := range st.InstancesOf(workload.String()) {
		if i.Joining {
			out = append(out, parseAddresses(i.Address)...)
		}
		if i.Joining || !AcceptsEverywhere(i) {
			out = append(out, ReportedAddresses(i)...)
		}
	}
	return out
}
