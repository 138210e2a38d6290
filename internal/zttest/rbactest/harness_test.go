package rbactest_test

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/rbactest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// specProxies holds the interpreted proxies of a spec. Each proxy is created on first use.
type specProxies struct {
	ix          *policy.Index
	shadowIndex *policy.Index               // the same spec with its shadow grants enforced; nil if it has none
	issuers     map[string]string           // keyed by provider name
	external    map[spec.Ref]*ztv1.External // the services outside the mesh
	callers     map[string]spec.Ref         // the workloads, keyed by SPIFFE ID
	instances   []policy.Instance           // the instances in the mesh
	proxies     map[string]*rbactest.Proxy
}

func newSpecProxies(trustDomain string, docs []*spec.Document) *specProxies {
	j := &specProxies{
		ix: policy.New(trustDomain, docs), issuers: map[string]string{}, external: map[spec.Ref]*ztv1.External{},
		callers: map[string]spec.Ref{}, proxies: map[string]*rbactest.Proxy{},
	}
	shadow := false
	for _, d := range docs {
		switch {
		case d.GetIdentityProvider() != nil:
			j.issuers[d.GetMetadata().GetName()] = d.GetIdentityProvider().GetIssuer()
		case d.GetService().GetExternal() != nil:
			j.external[d.Ref()] = d.GetService().GetExternal()
		case d.GetWorkload() != nil:
			j.callers[policy.ID(trustDomain, d.Ref())] = d.Ref()
		case d.GetGrant().GetMode() == "shadow":
			shadow = true
		}
	}
	if shadow {
		j.shadowIndex = policy.New(trustDomain, enforced(docs))
	}
	return j
}

// enforced returns the spec with all shadow grants enforced.
func enforced(docs []*spec.Document) []*spec.Document {
	out := slices.Clone(docs)
	for i, d := range out {
		if d.GetGrant().GetMode() == "shadow" {
			out[i] = &spec.Document{Document: proto.CloneOf(d.Document)}
			out[i].GetGrant().Mode = "enforce"
		}
	}
	return out
}

// decide returns the evaluator's decision for the spec at the time of the request.
func (j *specProxies) decide(r policy.Request) policy.Decision {
	ix, _ := j.ix.WithoutExpired(r.Time)
	return ix.Decide(r)
}

// proxy returns a workload's interpreted proxy at the given time, without the Blocks and Exceptions that have
// expired by then.
func (j *specProxies) proxy(ref spec.Ref, now time.Time) (*rbactest.Proxy, error) {
	_, lifted := j.ix.WithoutExpired(now)
	key := fmt.Sprint(ref, lifted)
	if p := j.proxies[key]; p != nil {
		return p, nil
	}
	r, secrets, err := j.resources(ref, now)
	if err != nil {
		return nil, err
	}
	p, err := rbactest.Load(r, secrets...)
	if err != nil {
		return nil, err
	}
	j.proxies[key] = p
	return p, nil
}

func (j *specProxies) resources(ref spec.Ref, now time.Time) (r *xds.Resources, secrets []*xds.Resource, err error) {
	ix, _ := j.ix.WithoutExpired(now)
	c, err := compile.NewBatch(ix, nil, nil, parallel.NewMemo()).Workload(ref)
	if err != nil {
		return nil, nil, err
	}
	compile.RefusePlaintext(c, ix, ref, func() []policy.Instance { return j.instances })
	for i := 0; i < len(c.Providers); i += 2 { // behind a gateway, fetched keys have a token cache of their own
		c.Providers[i].InlineKeys, c.Providers[i].KeysURI = "", "https://keys.test/"
	}
	in := xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS, Features: xds.Features{OptimizesEdge: true}}
	if r, err = xds.Build(c, in); err != nil {
		return nil, nil, err
	}
	domains := map[string][]byte{}
	for _, td := range slices.Concat([]string{c.TrustDomain}, c.Aliases, c.Federated) {
		domains[td] = []byte("roots")
	}
	secrets = []*xds.Resource{xds.Bundle(domains)}
	for _, in := range c.Inbound {
		if in.ServerFirst {
			secrets = append(secrets, xds.Peers(c, in.Name, domains))
		}
	}
	return r, secrets, nil
}

// port returns the port that a request targets. It returns false if the port does not exist or uses a
// different protocol, in which case no proxy evaluates the request.
func (j *specProxies) port(r policy.Request) (policy.Port, *policy.Workload, bool) {
	w, ok := j.ix.Workload(r.Service)
	if !ok {
		return policy.Port{}, nil, false
	}
	for _, p := range w.Ports {
		if p.Name == r.Port || r.Port == "" && len(w.Ports) == 1 {
			return p, w, r.TCP == (p.Protocol == policy.TCP)
		}
	}
	return policy.Port{}, nil, false
}

// ask sends a request to the proxy that authorizes it. This is the callee's proxy, or the caller's proxy if
// the request leaves the mesh.
func (j *specProxies) ask(r reqgen.Request) (v rbactest.Verdict, asked bool, err error) {
	decider := r.Service
	if e := j.external[r.Service]; e != nil {
		caller, ok := j.callers[r.CallerID]
		if !ok || r.TCP || spec.ExternalProtocol(e) == policy.TCP {
			return v, false, nil // there is no proxy, or the proxy does not evaluate this request
		}
		decider = caller
	} else if p, _, ok := j.port(r.Request); !ok {
		return v, false, nil
	} else if r.Plaintext && p.ServerFirst && j.ix.Plaintext(r.Service, p.Name) != nil {
		return v, false, nil // a proxy without an agent ignores the Exceptions of a server-first port
	}
	proxy, err := j.proxy(decider, r.Time)
	if err != nil {
		return v, true, err
	}
	v, err = j.askProxy(proxy, r)
	return v, true, err
}

// compare returns an error if the proxy and the evaluator disagree about a request. Otherwise, it counts the reason
// for their decision. It reports whether any proxy evaluates the request.
func (j *specProxies) compare(r reqgen.Request, reasons map[string]int) (bool, error) {
	v, asked, err := j.ask(r)
	if err != nil {
		return asked, fmt.Errorf("%+v: %w", r, err)
	}
	if !asked {
		return false, nil
	}
	d := j.decide(r.Request)
	if diff := cmp.Or(disagree(r.Request, d, v), j.disagreeInShadow(r.Request, v)); diff != "" {
		return true, errors.New(diff)
	}
	reason, _, _ := strings.Cut(d.Reason, ":")
	reasons[reason]++
	if r.Login != nil && j.fromGateway(r.Request) {
		reasons["login "+reason]++
	}
	if j.isTunnel(r.Request) {
		reasons["tunnel "+reason]++
	}
	return true, nil
}

// uncovered returns the reasons that the tests must cover, but that compare has not counted.
func uncovered(reasons map[string]int) []string {
	return slices.DeleteFunc([]string{
		"grant", "default", "form", "transport", "health", "block", "token", "exception", "external", "login grant", "login token", "tunnel grant",
	}, func(reason string) bool { return reasons[reason] > 0 })
}

// askProxy sends a request to the given proxy.
func (j *specProxies) askProxy(proxy *rbactest.Proxy, r reqgen.Request) (rbactest.Verdict, error) {
	q := j.request(r)
	if e := j.external[r.Service]; e != nil {
		q.TLS, q.Peer = false, ""
		if q.Authority == "" {
			q.Authority = e.GetHosts()[0]
		}
		return proxy.Outbound(xds.EgressPort, q)
	}
	p, w, _ := j.port(r.Request)
	if q.Authority == "" {
		q.Authority = w.Hosts(p.Name)[0]
	}
	if j.isTunnel(r.Request) {
		q.ALPN, q.Method, q.Path = "ztmesh-tunnel", "POST", "/.well-known/ztmesh/tunnel"
		if l := r.Token.Login; l != nil {
			q.Authority = l.Host
		}
	} else if j.fromGateway(r.Request) {
		q.ServerName = xds.EntranceServerName(w.Hosts(p.Name)[0])
	}
	return proxy.Inbound(p.Number, q)
}

func (j *specProxies) fromGateway(r policy.Request) bool {
	ref, ok := j.ix.WorkloadOf(r.CallerID)
	return ok && j.ix.IsGateway(ref)
}

func (j *specProxies) isTunnel(r policy.Request) bool { return r.TCP && j.fromGateway(r) }

// goodLogin represents a valid login token.
const goodLogin = "good.login.x"

// loginToken returns the content of a request's login token.
func loginToken(r reqgen.Request) rbactest.Token {
	at := r.Token.Login
	t := rbactest.Token{Issuer: logintoken.Issuer(r.Login.Provider), Audience: logintoken.Audience(at.Gateway.String(), at.Host)}
	t.Claims = map[string]any{"iss": t.Issuer, "aud": t.Audience}
	maps.Copy(t.Claims, r.Login.Claims)
	if at.Namespace != "" {
		t.Claims[logintoken.NamespaceClaim] = at.Namespace
	}
	return t
}

func (j *specProxies) request(r reqgen.Request) rbactest.Request {
	q := rbactest.Request{
		Peer: r.CallerID, TLS: !r.Plaintext, Source: r.Source, Time: r.Time,
		Method: r.Method, Path: r.Path, Authority: r.Authority, Upgrade: r.Upgrade, Refused: r.Denied,
	}
	if !q.Source.IsValid() {
		q.Source = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	if j.fromGateway(r.Request) { // the source is the gateway's client
		q.Headers, q.Source = []rbactest.Header{{Name: logintoken.RealIPHeader, Value: q.Source.String()}}, netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	for _, h := range r.Headers {
		q.Headers = append(q.Headers, rbactest.Header(h))
	}
	claims := map[string]any{"iss": j.issuers[r.Token.Provider]}
	maps.Copy(claims, r.Token.Claims)
	good := script.Unsigned(claims) + "-good" // Blocks read the payload
	for _, line := range r.Authorization {
		q.Headers = append(q.Headers, rbactest.Header{Name: "authorization", Value: strings.ReplaceAll(line, reqgen.GoodToken, good)})
	}
	if r.Login != nil {
		values := map[string][]string{"": {goodLogin}, script.TokenTwo: {goodLogin, goodLogin}}[r.Login.Defect]
		if values == nil {
			values = []string{reqgen.BadToken}
		}
		for _, value := range values {
			q.Headers = append(q.Headers, rbactest.Header{Name: logintoken.Header, Value: value})
		}
	}
	q.Tokens = func(compact string) (rbactest.Token, bool) {
		if compact == goodLogin {
			return loginToken(r), true
		}
		return rbactest.Token{Issuer: j.issuers[r.Token.Provider], Claims: claims}, compact == good
	}
	return q
}

// disagreeInShadow describes how the proxy's shadow decision differs from the evaluator's. It returns "" if
// they agree or if the proxy has no shadow policy for the request.
func (j *specProxies) disagreeInShadow(r policy.Request, v rbactest.Verdict) string {
	evaluated := strings.HasPrefix(v.Policy, "grant:") || v.Policy == "default-deny" && v.Status == 403 // excludes denials by a gate
	if j.shadowIndex == nil || !evaluated || r.Plaintext || r.TCP {
		return ""
	}
	ix, _ := j.shadowIndex.WithoutExpired(r.Time)
	d := ix.Decide(r)
	name := cmp.Or(v.Shadow, v.Policy) // without a shadow policy, the shadow decision equals the enforced one
	switch {
	case d.Reason == policy.ReasonDefault && name == "default-deny":
		return ""
	case slices.ContainsFunc(d.Grants, func(g spec.Ref) bool { return name == "grant:"+g.String() }):
		return ""
	case d.Reason != policy.ReasonDefault && d.Grants == nil:
		return ""
	}
	return fmt.Sprintf("in shadow mode, the evaluator decided allow=%v because %s (grants %v), but the proxy reported %q\n%+v", d.Allowed, d.Reason, d.Grants, name, r)
}

// disagree describes how the proxy's verdict differs from the evaluator's decision. It returns "" if they
// agree.
func disagree(r policy.Request, d policy.Decision, v rbactest.Verdict) string {
	reasons := reasonsOf(r, v)
	if d.Allowed == v.Allowed {
		for _, reason := range reasons {
			if reason == d.Reason || reason == "" && !d.Allowed || reason == "external" && strings.HasPrefix(d.Reason, "external:") {
				return ""
			}
			// The path check runs after the Block and JWT filters. If a request has several problems, the
			// proxy reports the first one that it finds.
			if d.Reason == policy.ReasonForm && (strings.HasPrefix(reason, "block:") || reason == "token") {
				return ""
			}
			if d.Allowed && slices.ContainsFunc(d.Grants, func(g spec.Ref) bool { return reason == "grant:"+g.String() }) {
				return ""
			}
			if !d.Allowed && strings.HasPrefix(reason, "block:") && slices.ContainsFunc(d.Blocks, func(b spec.Ref) bool { return reason == "block:"+b.String() }) {
				return ""
			}
		}
	}
	return fmt.Sprintf("the evaluator decided allow=%v because %s (grants %v), but the proxy decided allow=%v because %q (%+v)\n%+v %+v", d.Allowed, d.Reason, d.Grants, v.Allowed, reasons, v, r, r.Token.Login)
}

// reasonsOf returns the evaluator's reasons that match a verdict. An empty reason matches any denial.
func reasonsOf(r policy.Request, v rbactest.Verdict) []string {
	policyName, _, _ := strings.Cut(v.Policy, "#") // strip the suffix that marks a grant's additional rules
	switch {
	case v.Filter == rbactest.StageTLS && r.TCP:
		return []string{""} // on server-first ports, all checks happen during the handshake
	case v.Filter == rbactest.StageTLS:
		return []string{policy.ReasonTransport}
	case v.Filter == rbactest.StageRequest:
		// The request is rejected before any policy applies.
		if r.Plaintext {
			return []string{policy.ReasonForm, policy.ReasonTransport}
		}
		return []string{policy.ReasonForm}
	case v.Filter == rbactest.StageRoute && !v.Allowed && v.Status == 404:
		return []string{policy.ReasonForm}
	case !v.Allowed && v.Status == 0:
		return []string{""} // the connection closes before its first request is read
	case v.Policy == "default-deny" && r.Plaintext:
		return []string{policy.ReasonTransport} // the Exception has expired
	case v.Policy == "default-deny":
		return []string{policy.ReasonDefault}
	case v.Policy == "" && v.Status == 403:
		return []string{"unnamed"} // every filter that denies a request must name a reason
	case v.Policy == xds.ReasonNoGrant: // the proxy has no route for hosts that its workload may not call
		return []string{policy.ReasonDefault, policy.ReasonForm}
	}
	return []string{policyName}
}
