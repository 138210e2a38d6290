package leases

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// An outcome is the result of evaluating a lease. The zero value allows the stream without a limit.
type outcome struct {
	cause, reason string
	until         time.Time // when the cause takes effect; zero means now
	released      bool
	undecided     bool // the result depends on keys that are being fetched
}

func (o outcome) denied() bool { return o.cause != "" && o.until.IsZero() }

func (o outcome) verdict(id uint64) *edgev1.LeaseVerdict {
	v := &edgev1.LeaseVerdict{Id: id, Cause: o.cause, Reason: o.reason, Released: o.released, Undecided: o.undecided}
	if !o.until.IsZero() {
		v.Until = timestamppb.New(o.until)
	}
	return v
}

const noConsent = "an Exception for the server's reserved address has ended"

// decide evaluates a lease against the table's state.
func (t *table) decide(l *lease, now time.Time) outcome {
	if l.external {
		return t.decideExternal(l, now)
	}
	r := t.requestOf(l)
	r.Time = now
	callees, fromGateway := []spec.Ref{t.own}, true
	var consentEnds time.Time
	if t.index.IsGateway(t.own) {
		if !t.routed(l) {
			return outcome{cause: leasecall.Route, reason: "no route leads to the service"}
		}
		if !t.index.LeadsTo(l.service, l.server, l.serverPort) {
			return outcome{cause: leasecall.Route, reason: "the server no longer belongs to the service"}
		}
		if l.server != "" {
			if t.lacksCertificate(l.service) {
				return outcome{cause: leasecall.Route, reason: "the client certificate has been erased"}
			}
			if l.sent == nil {
				l.reserved = t.formerReserved(l)
			}
			if l.reserved, consentEnds = t.index.ReservedUse(t.own, l.service, l.server, l.reserved, now); l.reserved != nil && !now.Before(consentEnds) {
				return outcome{cause: leasecall.Route, reason: noConsent}
			}
		}
		r.CallerID, callees = policy.ID(t.state.TrustDomain(), t.own), t.calleesOf(l)
	} else {
		w, _ := t.index.Workload(t.own)
		if w != nil && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Name == r.Port && !t.index.IsContinuous(t.own, p) }) {
			return outcome{released: true}
		}
		caller, _ := t.index.WorkloadOf(l.peer)
		r.CallerID, fromGateway = l.peer, t.index.IsGateway(caller)
		if networks.IsGatewayAddress(t.state, t.index, t.own, r.Source) { // older agents do not report it
			r.Source = netip.MustParseAddr(leasecall.ThroughGateway)
		}
	}
	if fromGateway {
		r.Source = l.client
	}
	tok := l.bearer
	if l.login != nil && fromGateway {
		tok = l.login
	}
	if tok != nil {
		if t.verify(tok, now); tok.login && tok.cause != "" {
			return outcome{cause: tok.cause, reason: tok.reason}
		}
		if r.Token = tok.value; tok.invalidFor(l, now) {
			tok, r.Token = nil, policy.Token{State: policy.TokenInvalid, Lapsed: r.Started.Before(tok.expires)}
		}
	}
	if r.Token.Unverified = l.payloads; l.bearer != nil {
		r.Token.Unverified = l.bearer.text // a Block also ends a stream whose token has expired since it started
	}
	// A gateway may not know which member of a Service has the stream. The most lenient member then counts.
	best := outcome{cause: leasecall.Route, reason: "the workload no longer belongs to the service"}
	for _, r.Service = range callees {
		if o := t.decideOnce(&r, tok); best.denied() || !o.denied() && earlier(best.until, o.until) {
			best = o
		}
	}
	if !best.denied() && earlier(consentEnds, best.until) {
		best = outcome{cause: leasecall.Route, reason: noConsent, until: consentEnds}
	}
	return tok.limit(best, r.Started)
}

// routed reports whether the rule that matches a lease's request still lists the lease's backend. A tunnel needs no route, and
// an ordinary response may finish even if the rule lists only other backends.
func (t *table) routed(l *lease) bool {
	r := t.requestOf(l)
	if !leasecall.Ordinary(l.kind) {
		r.Service = l.service
	}
	return r.TCP || !t.index.IsGateway(t.own) || t.index.Forwards(t.own, r)
}

// calleesOf returns the workloads that may have the stream of a gateway's lease.
func (t *table) calleesOf(l *lease) []spec.Ref {
	members := t.index.Resolve(l.service)
	if l.peer == "" || l.server != "" { // the gateway itself is the peer of an external service
		return members
	}
	if callee, ok := t.index.WorkloadOf(l.peer); ok && slices.Contains(members, callee) {
		return []spec.Ref{callee}
	}
	return nil
}

type portKey struct {
	workload spec.Ref
	port     string
}

// portInputs lists the optional parts of a request that the decisions on a port depend on.
type portInputs struct {
	headers []string
	start   bool
	source  bool
}

// decisionKey identifies the requests that get the same decision.
type decisionKey struct {
	token      *token
	version    int
	unverified string
	lapsed     bool
	request    string
}

// decideOnce evaluates a request, unless an equivalent request has just been evaluated.
func (t *table) decideOnce(r *policy.Request, tok *token) outcome {
	port := portKey{r.Service, r.Port}
	inputs, ok := t.ports[port]
	if !ok {
		inputs = portInputs{t.index.HeadersRead(r.Service, r.Port), t.index.DependsOnStart(r.Service, r.Port), t.index.DependsOnSource(r.Service, r.Port)}
		if len(t.ports) < len(t.leases) { // the agent chooses the names
			t.ports[port] = inputs
		}
	}
	if inputs.start || slices.Contains(inputs.headers, policy.AllHeaders) {
		return outcomeOf(t.index.DecideOpen(*r))
	}
	var text strings.Builder
	fmt.Fprintf(&text, "%s %q %q %t %t %q %q %q %q", r.Service, r.Port, r.CallerID, r.TCP, r.PlainHTTP, r.Method, r.Authority, r.Path, r.Upgrade)
	if inputs.source {
		fmt.Fprintf(&text, " %q", r.Source)
	}
	for _, h := range r.Headers {
		if slices.Contains(inputs.headers, h.Name) {
			fmt.Fprintf(&text, " %s=%q", h.Name, h.Value)
		}
	}
	key := decisionKey{token: tok, unverified: r.Token.Unverified, lapsed: r.Token.Lapsed, request: text.String()}
	if tok != nil {
		key.version = tok.version
	}
	o, ok := t.decisions[key]
	if !ok {
		o = outcomeOf(t.index.DecideOpen(*r))
		t.decisions[key] = o
	}
	return o
}

// outcomeOf converts a result of DecideOpen. Its reasons reveal no more than the callee's denial of the request would.
func outcomeOf(d policy.Decision, until time.Time) outcome {
	switch block, blocked := d.BlockedBy(); {
	case d.Allowed && until.IsZero():
		return outcome{}
	case d.Allowed:
		return outcome{cause: leasecall.Grant, reason: "the grant has expired or its time window has closed", until: until}
	case blocked:
		return outcome{cause: leasecall.Block, reason: "denied by Block " + block}
	case d.Reason == policy.ReasonToken:
		return outcome{cause: leasecall.Token, reason: "the service no longer accepts the token"}
	}
	return outcome{cause: leasecall.Grant, reason: "no grant allows the request"}
}
