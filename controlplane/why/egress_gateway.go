package why

import (
	"cmp"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// gateway returns the EdgeGateway through which the call leaves the mesh and its instances. The Ref is zero if there is
// no such gateway.
func (w *trace) gateway() (spec.Ref, []*Instance) {
	if g, ok := w.Index.GatewayOf(w.service); ok && !w.Index.IsGateway(w.caller) {
		return g.Ref, w.instancesOf(g.Ref)
	}
	return spec.Ref{}, nil
}

// checkGateway checks the proxies of the call's gateway, and their connections to the external service.
func (w *trace) checkGateway() {
	ref, instances := w.gateway()
	if ref == (spec.Ref{}) || !w.allowed {
		return
	}
	if w.checkProxies("gateway", ref, instances) {
		w.checkEach("gateway", ref, withoutAway(instances), w.connectFailure, func(int) {})
	}
	w.listProxies("gateway", instances)
}

// checkCredential checks that the proxies that add the external service's credential and client certificate can use
// their values.
func (w *trace) checkCredential() {
	if w.external == nil || !w.allowed || w.Credential == nil {
		return
	}
	for _, name := range w.external.Credentials() {
		w.checkCredentialValue(name)
	}
}

// calledHosts returns the host entry of the external service that serves the call, or all entries if the call names none.
func (w *trace) calledHosts() []string {
	called, best := w.target.dial().Host, ""
	for _, entry := range w.external.Hosts {
		if spec.HostCovers(entry, called) && (entry == called || best != called && len(entry) > len(best)) {
			best = entry
		}
	}
	if best == "" {
		return w.external.Hosts
	}
	return []string{best}
}

func (w *trace) checkCredentialValue(name spec.Ref) {
	status, effect := w.Credential(name), "requests fail with status 503"
	if w.external.Protocol == policy.TCP {
		effect = "connections are closed"
	}
	switch {
	case status == nil:
		w.add("credential", unknown, "ask an editor of the namespace "+name.Namespace, "could not check the Credential %s", name)
		return
	case status.Version == 0:
		w.add("credential", wrong, cmp.Or(status.Hint, "set the value with \"ztctl credential set "+name.String()+"\""),
			"%s, because the Credential %s has no usable value%s", effect, name, prefixed(": ", status.Problem, "")).Code = codeCredentialUnusable
		return
	case slices.ContainsFunc(w.calledHosts(), func(host string) bool { return slices.Contains(status.UnboundHosts, host) }):
		w.add("credential", wrong, status.Hint, "%s, because the Credential %s has no usable value for the host: %s", effect, name, status.Problem).Code = codeCredentialUnusable
		return
	case status.ExpiresAt != nil && !w.Now.Before(status.ExpiresAt.AsTime()):
		w.add("credential", wrong, status.Hint, "the Credential %s is unusable%s", name, prefixed(": ", status.Problem, "")).Code = codeCredentialUnusable
		return
	}
	holder, instances := w.gateway()
	if holder == (spec.Ref{}) {
		holder, instances = w.caller, w.callers
	}
	w.checkEach("credential", holder, instances, func(i *Instance) fault {
		at := slices.IndexFunc(status.Holders, func(h *ztv1.CredentialHolder) bool { return h.Instance == i.Instance })
		if at < 0 || status.Holders[at].Problem == "" {
			return fault{}
		}
		h := status.Holders[at]
		if h.Version >= status.Version {
			w.add("credential", note, "", "instance %s has a problem with %s: %s", i.Instance, name, h.Problem)
			return fault{}
		}
		if h.Version != 0 {
			w.add("credential", note, "", "instance %s still uses an older value of %s: %s", i.Instance, name, h.Problem)
			return fault{}
		}
		return faultf(codeCredentialUnusable, `check the Credential and its value with "ztctl credential list"`, "cannot use the Credential %s: %s", name, h.Problem)
	}, func(int) { w.add("credential", ok, "", "the Credential %s has a value", name) })
}
