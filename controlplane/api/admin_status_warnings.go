package api

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/claims"
	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/controlplane/why"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/preflight"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// warnings returns the conditions that need an operator's attention, sorted by code and subject.
func (s *Server) warnings(st *state.State, v *view.View, proxies []*ztv1.Proxy, certificates []publicCertificate, sees func(...string) bool) []*ztv1.Warning {
	out := slices.Concat(s.rootWarnings(st, v), s.quotaWarnings(st, v), s.instanceWarnings(st), s.credentialWarnings(st, v), certificateWarnings(certificates),
		unusableWarnings(st, v), routingWarnings(v, proxies), socketBalancingWarnings(proxies), s.cfg.Logins.Warnings(v), s.leaseWarnings(v, proxies),
		gatewayWarnings(v, proxies), s.consentWarnings(v), s.expiryWarnings(v), s.networkWarnings(st, v, proxies, sees), s.addressWarnings(st, v),
		s.sourceWarnings(v, sees), s.revokedTokenWarnings(v), terminationWarnings(v, proxies), portRangeWarnings(v, proxies), s.valueExpirationWarnings(st, v),
		s.routeWarnings(st, v, sees), oldEnvoyWarnings(v, proxies), targetWarnings(v, proxies), withheldWarnings(proxies))
	slices.SortStableFunc(out, func(a, b *ztv1.Warning) int {
		return cmp.Or(strings.Compare(a.Code, b.Code), strings.Compare(a.Subject, b.Subject))
	})
	return out
}

// instanceWarnings returns a warning for each instance that several machines claim to be.
func (s *Server) instanceWarnings(st *state.State) (out []*ztv1.Warning) {
	for id, c := range s.cfg.Claims.Conflicts() {
		if i, ok := st.Instance(id); ok {
			out = append(out, &ztv1.Warning{
				Code: "instance-conflict", Subject: id,
				Message: fmt.Sprintf("conflict: two machines claim to be instance %s of %s; the servers kept the one at %s and rejected the one at %s",
					id, i.Workload, claims.Location(c.Holder), claims.Location(c.Rejected)),
				Hint: "If the second machine was cloned from the first, " + claims.Fix + ".",
			})
		}
	}
	return out
}

// The codes of the warnings about gateways.
const (
	warnGatewayUnusable = "gateway-unusable"
	warnGatewayDown     = "gateway-down"
	warnNoConsent       = "consent-missing"
)

// gatewayWarnings returns a warning for each external service that cannot use its gateway, and for each gateway that
// has callers or routes but no instance to serve them.
func gatewayWarnings(v *view.View, proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	v.Index.Services(func(service spec.Ref) bool {
		if problem, hint := v.Index.ViaProblem(service); problem != "" {
			out = append(out, &ztv1.Warning{
				Code: warnGatewayUnusable, Subject: service.String(), Message: fmt.Sprintf("all calls to %s are denied, because %s", service, problem), Hint: hint,
			})
		}
		return true
	})
	v.Index.Gateways(func(g *policy.Gateway) bool {
		name := g.Ref.String()
		if slices.ContainsFunc(proxies, func(p *ztv1.Proxy) bool { return p.Workload == name && p.Connected && !p.Withdrawn }) {
			return true
		}
		var services []string
		for _, f := range v.Index.GatewayServices(g.Ref) {
			services = append(services, f.Service.String())
		}
		if services = append(services, v.Index.PublicHosts(g.Ref)...); services != nil {
			out = append(out, &ztv1.Warning{
				Code: warnGatewayDown, Subject: name,
				Message: fmt.Sprintf("EdgeGateway %s has no connected instance in service, so the calls to %s may fail", name, phrase.List(services, 3)),
				Hint:    fmt.Sprintf("start an agent for the gateway; \"ztctl token create %s\" creates its join token", name),
			})
		}
		return true
	})
	return out
}

const warnOldEnvoy = "gateway-old-envoy"

// oldEnvoyWarnings returns a warning for each gateway with listeners that has instances whose Envoy is too old for them.
func oldEnvoyWarnings(v *view.View, proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	old := map[string][]string{}
	for _, p := range proxies {
		if p.Connected && preflight.TooOldForGateway(p.EnvoyVersion) {
			old[p.Workload] = append(old[p.Workload], fmt.Sprintf("%s (%s)", cmp.Or(p.Pod, p.Instance), p.EnvoyVersion))
		}
	}
	v.Index.Gateways(func(g *policy.Gateway) bool {
		if instances := old[g.Ref.String()]; instances != nil && g.HasListeners() {
			out = append(out, &ztv1.Warning{
				Code: warnOldEnvoy, Subject: g.Ref.String(),
				Message: fmt.Sprintf("EdgeGateway %s needs Envoy %s or newer; these instances reject all route changes while a route has maxBodyBytes, "+
					"and then have no routes after a restart; they end WebSockets and long responses, "+
					"and their denials do not lead to the login or the denial page: %s", g.Ref, preflight.MinGatewayEnvoy, phrase.List(instances, 3)),
				Hint: "upgrade the agent's package or image, which includes Envoy, or " + preflight.GetEnvoy,
			})
		}
		return true
	})
	return out
}

const warnSourceFailing = "source-failing"

// sourceWarnings returns a warning for each namespace and kind of source with Credentials that the leader cannot update,
// so that an outage of Vault does not flood the status. The errors can describe a namespace's secrets, so the result
// covers only the namespaces for which sees returns true.
func (s *Server) sourceWarnings(v *view.View, sees func(...string) bool) (out []*ztv1.Warning) {
	if s.cfg.Credentials == nil {
		return nil
	}
	type failure struct {
		credential, problem string
		since               time.Time
	}
	groups := map[[2]string][]failure{}
	v.Index.Credentials(func(c *policy.Credential) bool {
		if since, problem := s.cfg.Credentials.Sources.Failure(c.Ref.String()); !since.IsZero() && sees(c.Ref.Namespace) {
			key := [2]string{c.Ref.Namespace, c.Source.Kind}
			groups[key] = append(groups[key], failure{c.Ref.String(), problem, since})
		}
		return true
	})
	for key, failures := range groups {
		slices.SortFunc(failures, func(a, b failure) int { return strings.Compare(a.credential, b.credential) })
		var names []string
		for _, f := range failures {
			names = append(names, f.credential)
		}
		first := failures[0]
		out = append(out, &ztv1.Warning{
			Code: warnSourceFailing, Subject: key[0],
			Message: fmt.Sprintf("the servers cannot update %s (%s), so a rotation would not reach the proxies; %s has been failing since %s: %s",
				phrase.Count(len(names), "credential", "credentials"), phrase.List(names, 3), first.credential, first.since.UTC().Format(time.RFC3339), first.problem),
			Hint: fmt.Sprintf("repair the source or the servers' access to it, and run \"ztctl credential refresh %s\"; any stored value stays in use, "+
				"and \"ztctl credential list -n %s\" shows each error", first.credential, key[0]),
		})
	}
	slices.SortFunc(out, func(a, b *ztv1.Warning) int { return strings.Compare(a.Hint, b.Hint) })
	return out
}

// consentWarnings returns a warning for each document that depends on another namespace's consent and lacks it.
func (s *Server) consentWarnings(v *view.View) (out []*ztv1.Warning) {
	for _, w := range v.ConsentWarnings(s.cfg.Now()) {
		out = append(out, &ztv1.Warning{Code: warnNoConsent, Subject: w.Key.Namespace + "/" + w.Key.Name, Message: w.Key.String() + ": " + w.Message, Hint: w.Hint})
	}
	return out
}

// quotaWarnings returns a warning for each quota or shared range that is almost used up.
func (s *Server) quotaWarnings(st *state.State, v *view.View) (out []*ztv1.Warning) {
	mesh, now, ports := v.Mesh(), s.cfg.Now(), kubernetesPorts(st, v.Mesh())
	for ns := range st.Namespaces() {
		used, limits := quota.Measure(ns, v.OfNamespace(ns), v.OfKind(spec.KindSegment)).Amounts, quota.Limits(mesh, ns)
		if used[quota.Documents] == 0 {
			continue // nobody could resolve a warning about the addresses of an abandoned namespace
		}
		held, reusable := quota.HeldAddresses(st, ns, now)
		used[quota.Addresses], used[quota.KubernetesPorts] = held-int64(len(reusable)), ports[ns]
		for i := range used {
			if r := quota.Resource(i); quota.Low(used[r], limits[r]) {
				out = append(out, &ztv1.Warning{
					Code: "quota", Subject: ns, Hint: r.Hint(ns),
					Message: fmt.Sprintf("namespace %s has %d %s, and its %s quota allows %d", ns, used[r], r, r.Setting(), limits[r]),
				})
			}
		}
		if offered, limit := quota.Offered(ns, v.OfNamespace(ns)), quota.MaxOffered(limits); quota.Low(offered, limit) {
			out = append(out, &ztv1.Warning{
				Code: "quota", Subject: ns, Hint: quota.OfferedHint(ns),
				Message: fmt.Sprintf("namespace %s grants other namespaces %d ports and external hosts, and its services quota allows %d", ns, offered, limit),
			})
		}
	}
	return append(out, rangeWarnings(st, v)...)
}

// kubernetesPorts returns the number of Kubernetes ports of each namespace. The quota applies to each cluster
// separately, so the result is for the cluster in which the namespace has the most ports.
func kubernetesPorts(st *state.State, mesh *ztv1.Mesh) map[string]int64 {
	byCluster, out := map[[2]string]int64{}, map[string]int64{}
	for s := range st.KubernetesServices() {
		ns := spec.PodsBelongTo(mesh, s.Cluster, s.Namespace)
		key := [2]string{s.Cluster, ns}
		byCluster[key] += quota.PortsOf(s)
		out[ns] = max(out[ns], byCluster[key])
	}
	return out
}

// rangeWarnings returns a warning if the range of virtual addresses is almost or completely used up.
func rangeWarnings(st *state.State, v *view.View) []*ztv1.Warning {
	cidr, capacity := quota.Range(v.Mesh())
	assigned := int64(st.NextVirtualAddress()) - 1
	if !quota.Low(assigned, capacity) {
		return nil
	}
	w := &ztv1.Warning{
		Code:    "virtual-range",
		Message: fmt.Sprintf("%d of the %d virtual addresses in virtualCIDR %s are assigned", min(assigned, capacity), capacity, cidr),
		Hint:    "Enlarge virtualCIDR in the Mesh. After the range runs out, hosts that intercept calls cannot reach new services by name.",
	}
	var without []string
	for _, kind := range []string{spec.KindService, spec.KindWorkload} {
		for d := range v.OfKind(kind) {
			if service := d.Ref().String(); quota.IsService(d) && int64(st.VirtualAddress(service)) > capacity {
				without = append(without, service)
			}
		}
	}
	if without != nil {
		w.Message += ", and there is no address for " + phrase.List(without, 5)
	}
	return []*ztv1.Warning{w}
}

// The codes of the warnings about the routing mode.
const (
	warnRoutingByName = "routing-by-name"
	warnOldAgents     = "routing-old-agents"
)

// maxOldAgents is the number of instances that a warning names.
const maxOldAgents = 10

// routingWarnings returns a warning if the mesh routes by name although no admin chose that mode, or if the
// mesh routes by address but some agents or sidecars cannot.
func routingWarnings(v *view.View, proxies []*ztv1.Proxy) []*ztv1.Warning {
	var old []string
	for _, p := range proxies {
		if p.Connected && !p.Transparent && !p.Proxyless && (p.Intercepts || p.Pod != "") {
			old = append(old, fmt.Sprintf("%s (%s)", p.Instance, p.Workload))
		}
	}
	switch byAddress := v.Index.RoutesByAddress(); {
	case !byAddress && v.Mesh().GetRouting() == "":
		return []*ztv1.Warning{{
			Code:    warnRoutingByName,
			Message: "the mesh routes calls by their Host header, because the cluster was created by an earlier version",
			Hint: `after upgrading all servers and agents, set "routing: address" in the Mesh (see ` + manual.URL("docs/operations/upgrades.md") + "), " +
				`or set "routing: name" to keep the current behavior`,
		}}
	case byAddress && old != nil:
		return []*ztv1.Warning{{
			Code:    warnOldAgents,
			Message: phrase.Count(len(old), "agent or sidecar is", "agents or sidecars are") + " too old to route by address: " + phrase.List(old, maxOldAgents),
			Hint:    "upgrade ztagent on these hosts and recreate these pods; until then, their calls are routed by name, and their applications see callers as 127.0.0.1",
		}}
	}
	return nil
}

// The codes of the warnings about stored certificates and keys.
const (
	warnUnusableBundle = "unusable-bundle"
	warnUnusableCA     = "unusable-ca"
	warnUnusableKeys   = "unusable-keys"
)

// unusableWarnings returns a warning for each stored bundle or document that contains a certificate or key that
// is withheld from proxies. Only earlier versions stored such data.
func unusableWarnings(st *state.State, v *view.View) (out []*ztv1.Warning) {
	_, problems := view.UsableTrust(st, v.Index)
	for _, p := range problems {
		w := &ztv1.Warning{
			Code: warnUnusableBundle, Subject: p.TrustDomain,
			Message: fmt.Sprintf("proxies trust only the valid certificates in the bundle of %s: %v", p.TrustDomain, p.Err),
			Hint:    "ask the trust domain's operators for a corrected bundle; if the bundle is in the Mesh document, replace it there",
		}
		if p.Dropped {
			w.Message = fmt.Sprintf("proxies do not trust %s, because its bundle is unusable: %v", p.TrustDomain, p.Err)
		}
		if p.TrustDomain == st.TrustDomain() {
			w.Hint = "remove the invalid certificate from SPIRE's bundle"
		}
		out = append(out, w)
	}
	field := func(code, kind string, ref spec.Ref, path string, problem error) {
		if problem != nil {
			out = append(out, &ztv1.Warning{
				Code: code, Subject: ref.String(),
				Message: fmt.Sprintf("proxies ignore the invalid entries in %s of %s %s: %v", path, kind, ref, problem),
				Hint:    "correct the field and apply the document again; until then, only its valid entries verify anything",
			})
		}
	}
	v.Index.UnusableCAs(func(service spec.Ref, problem error) {
		field(warnUnusableCA, spec.KindService, service, "tls.ca", problem)
	})
	for d := range v.OfKind(spec.KindMesh) {
		if ca := d.GetMesh().GetTracing().GetCa(); ca != "" {
			_, err := certcheck.CAs(ca)
			field(warnUnusableCA, spec.KindMesh, d.Ref(), "tracing.ca", err)
		}
	}
	for d := range v.OfKind(spec.KindIdentityProvider) {
		jwks := d.GetIdentityProvider().GetJwks()
		if jwks.GetCa() != "" {
			_, err := certcheck.CAs(jwks.GetCa())
			field(warnUnusableCA, spec.KindIdentityProvider, d.Ref(), "jwks.ca", err)
		}
		if jwks.GetInline() != "" {
			_, err := certcheck.KeySet(jwks.GetInline())
			field(warnUnusableKeys, spec.KindIdentityProvider, d.Ref(), "jwks.inline", err)
		}
	}
	return out
}

const warnNoInstanceCA = "instance-ca-missing"

// terminationWarnings returns a warning for each workload that sets instanceCA and has instances without a CA.
func terminationWarnings(v *view.View, proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	lacking := map[string][]string{}
	for _, p := range proxies {
		if !p.Connected || p.TerminatesTls || p.Proxyless {
			continue
		}
		ref, _ := spec.ParseRef(p.Workload, "") // the API enrolls only valid workload names
		if w, declared := v.Index.Workload(ref); declared && w.InstanceCA != nil {
			lacking[p.Workload] = append(lacking[p.Workload], cmp.Or(p.Pod, p.Instance))
		}
	}
	for workload, instances := range lacking {
		out = append(out, &ztv1.Warning{
			Code: warnNoInstanceCA, Subject: workload,
			Message: fmt.Sprintf("Workload %s sets instanceCA, but these instances have no CA and cannot terminate TLS: %s", workload, phrase.List(instances, 3)),
			Hint:    "recreate the pods that existed before the setting, and run other proxies with a current ztagent",
		})
	}
	return out
}

const warnNoPortRanges = "port-ranges-unsupported"

// portRangeWarnings returns a warning for each workload that may call an external service with port ranges, and that has
// instances whose agents do not intercept those ports.
func portRangeWarnings(v *view.View, proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	old := map[string][]string{}
	for _, p := range proxies {
		if p.Connected && !p.PortRanges && !p.Proxyless && (p.Intercepts || p.Pod != "") {
			old[p.Workload] = append(old[p.Workload], cmp.Or(p.Pod, p.Instance))
		}
	}
	for workload, instances := range old {
		ref, _ := spec.ParseRef(workload, "") // the API enrolls only valid workload names
		for _, e := range v.Index.Externals(ref) {
			if e.PortRanges == nil {
				continue
			}
			out = append(out, &ztv1.Warning{
				Code: warnNoPortRanges, Subject: workload,
				Message: fmt.Sprintf("Workload %s may call the port ranges of %s, but the agents of these instances are too old, and may treat "+
					"such calls like calls to an undeclared destination: %s", workload, e.Service, phrase.List(instances, 3)),
				Hint: "upgrade the agents or recreate the pods",
			})
			break
		}
	}
	return out
}

const warnNoTargets = "destinations-unsupported"

// targetWarnings returns a warning for each gateway to which grants open external services, and that has instances that
// deny all access to them.
func targetWarnings(v *view.View, proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	v.Index.Gateways(func(g *policy.Gateway) bool {
		name := g.Ref.String()
		var old, services []string
		for _, p := range proxies {
			if p.Connected && !why.ReachesTargets(p) && p.Workload == name {
				old = append(old, cmp.Or(p.Pod, p.Instance))
			}
		}
		if old == nil {
			return true
		}
		for _, service := range v.Index.Targets(g.Ref) {
			services = append(services, service.String())
		}
		if services != nil {
			out = append(out, &ztv1.Warning{
				Code: warnNoTargets, Subject: name,
				Message: fmt.Sprintf("these instances of %s deny all access to %s, because they have no agent or an old agent: %s",
					name, phrase.List(services, 3), phrase.List(old, 3)),
				Hint: "run each instance's proxy with the current version of ztagent",
			})
		}
		return true
	})
	return out
}

const warnSocketLoadBalancing = "socket-load-balancing"

// maxBalancedPods is the number of pods that a warning names.
const maxBalancedPods = 3

// socketBalancingWarnings returns a warning for each Kubernetes cluster in which a sidecar has detected socket load
// balancing.
func socketBalancingWarnings(proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	pods := map[string][]string{}
	for _, p := range proxies {
		if cluster, pod, inPod := strings.Cut(p.Pod, "/"); inPod && p.Connected && p.SocketLoadBalancing {
			pods[cluster] = append(pods[cluster], pod)
		}
	}
	for _, cluster := range slices.Sorted(maps.Keys(pods)) {
		out = append(out, &ztv1.Warning{
			Code: warnSocketLoadBalancing, Subject: cluster,
			Message: "the network plugin of Kubernetes cluster " + cluster + " replaces ClusterIPs before the sidecars see them, " +
				"so calls to Services may fail or bypass the mesh; affected pods: " + phrase.List(pods[cluster], maxBalancedPods),
			Hint: "with Cilium, set socketLB.hostNamespaceOnly=true; with Calico, set bpfConnectTimeLoadBalancing=Disabled; " +
				"then recreate the pods (see " + manual.URL("docs/operations/helm.md#install-on-managed-kubernetes") + ")",
		})
	}
	return out
}

// podsWithoutSidecar returns the pods that meshed callers may reach in plaintext, for each port and Kubernetes
// Service. The result covers only the namespaces for which the "sees" function returns true.
func podsWithoutSidecar(st *state.State, ix *policy.Index, now time.Time, sees func(namespaces ...string) bool) (out []*ztv1.PodsWithoutSidecar) {
	if !ix.RoutesByAddress() {
		return nil
	}
	for _, p := range ix.PlaintextPorts(now) {
		if !sees(p.Workload.Namespace) {
			continue
		}
		w, _ := ix.Workload(p.Workload) // PlaintextPorts lists only ports that exist
		number := w.Ports[slices.IndexFunc(w.Ports, func(served policy.Port) bool { return served.Name == p.Port })].Number
		workload := p.Workload.String()
		for s := range st.KubernetesServices() {
			var addresses []string
			for e := range view.PodsWithoutSidecar(s) {
				if e.Workload == workload && e.Target == number {
					addresses = append(addresses, e.Address)
				}
			}
			if addresses == nil {
				continue
			}
			slices.Sort(addresses)
			pods := &ztv1.PodsWithoutSidecar{Workload: workload, Port: p.Port, Service: state.KubernetesServiceKey(s), Addresses: slices.Compact(addresses)}
			for _, e := range p.Exceptions {
				pods.Exceptions = append(pods.Exceptions, e.Exception.String())
			}
			out = append(out, pods)
		}
	}
	return out
}
