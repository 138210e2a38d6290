package onboard

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A portChange adds a port to an existing Workload, or changes the protocol of one of its ports.
type portChange struct {
	apply   func()
	skipped string // the consequence of leaving the change out
}

// applyChanges makes the changes that leave every document valid, and warns about the others. The alternatives would be
// to discard what the operator wrote, or to let one port prevent the onboarding of all others.
func (g *generator) applyChanges(changes []portChange) {
	// Some changes are valid only together, such as the same protocol for all Workloads of a Service.
	if len(changes) == 0 || len(changes) > 1 && g.attempt(changes...) == nil {
		return
	}
	for _, c := range changes {
		var conflicts []string
		for _, p := range g.attempt(c) {
			conflicts = append(conflicts, fmt.Sprintf("%s (%s: %s %s)", p.Document, p.Path, p.Code, p.Message))
		}
		if conflicts != nil {
			g.notes.add(Warning, "change those fields, and run the command again", "%s, because the change conflicts with %s", c.skipped, phrase.List(conflicts, maxListed))
		}
	}
}

// attempt makes changes. If they cause problems, it undoes the changes and returns the problems.
func (g *generator) attempt(changes ...portChange) spec.Problems {
	out, notes, guessed := maps.Clone(g.out), g.notes, g.guessed
	for key, d := range out {
		out[key] = &spec.Document{Document: proto.CloneOf(d.Document)}
	}
	for _, c := range changes {
		c.apply()
	}
	g.nameImplicitPorts()
	problems := g.newProblems()
	if len(problems) == 0 {
		return nil
	}
	g.out, g.notes, g.guessed = out, notes, guessed
	return problems
}

// addPort adds a port to an application's Workload in the output.
func (g *generator) addPort(a *application, p *port) {
	w, exists := g.out[workloadKey(a.ref)].GetWorkload(), g.byKey[workloadKey(a.ref)] != nil
	if len(w.Serves) == maxPorts {
		g.notes.add(Warning, "split the application into several identities", "calls to port %d of %s will fail, because Workload %s already has %d ports", p.number, p.source, a.ref, maxPorts)
		return
	}
	c := p.choice
	served := &ztv1.Port{Port: p.number}
	if setProtocol(served, c.protocol); g.becomesDefault(a.ref, served) && !p.chosen && p.number != defaultHTTPPort {
		c = choice{protocolTCP, "an HTTP port with the lowest number would receive the calls that name no port"}
		setProtocol(served, c.protocol)
	}
	g.warnNewDefault(a.ref, served)
	taken := func(name string) bool {
		return slices.ContainsFunc(w.Serves, func(other *ztv1.Port) bool { return other.Name == name }) ||
			exists && (g.wouldBeGranted(a.ref, name) || g.meansOtherPort(a.ref, name, served))
	}
	name := strings.Join(words(p.name), "-")
	if name == "" || taken(name) {
		name = fmt.Sprintf("%s-%d", cmp.Or(name, served.Protocol), p.number)
	}
	served.Name = freeName(name, taken)
	w.Serves = append(w.Serves, served)
	if exists {
		g.notes.add(Info, "", "added port %d to the existing Workload %s", p.number, a.ref)
	}
	if c.guess != "" {
		g.notes.add(Guess, "", "%s:%d is %s, because %s", a.ref, p.number, c.protocol, c.guess)
		g.guessed = cmp.Or(g.guessed, a.setting(p, protocolHTTP))
	}
}

// defaultHTTPPort is the port that a URL without a port selects, whatever the protocol of the port is.
const defaultHTTPPort = 80

// becomesDefault reports whether a port takes over the calls to an existing Workload, or to one of its Services, that
// name no port. Such calls go to the HTTP port with the lowest number.
func (g *generator) becomesDefault(workload spec.Ref, p *ztv1.Port) bool {
	return (!isTCPPort(p) || p.Port == defaultHTTPPort) && slices.ContainsFunc(g.servicesOf(workload), func(service spec.Ref) bool {
		others := slices.DeleteFunc(g.existingPorts(service), isTCPPort)
		return len(others) > 0 && !slices.ContainsFunc(others, func(o *ztv1.Port) bool { return o.Port <= p.Port })
	})
}

func (g *generator) warnNewDefault(workload spec.Ref, p *ztv1.Port) {
	if g.becomesDefault(workload, p) {
		g.notes.add(Warning, "add the number of the old port to the URLs of those callers", "callers that use the host %s.%s.mesh without a port will reach the new port %d, because it is the lowest",
			workload.Name, workload.Namespace, p.Port)
	}
}

// meansOtherPort reports whether existing documents use a name for a port that differs from a new port of a Workload.
// The Workloads of a Service must agree on each name, and a Grant for whole namespaces needs ports that suit its requests.
func (g *generator) meansOtherPort(workload spec.Ref, name string, p *ztv1.Port) bool {
	for _, service := range g.servicesOf(workload) {
		for _, other := range g.existingPorts(service) {
			if other.Name == name && (other.Port != p.Port || protocolOfPort(other) != protocolOfPort(p)) {
				return true
			}
		}
	}
	return p.Protocol != protocolHTTP && slices.ContainsFunc(g.existing, func(d *spec.Document) bool {
		to := d.GetGrant().GetTo()
		return selectsNamespace(to, workload.Namespace) && slices.Contains(to.Ports, name) && limitsRequests(to) &&
			(p.Protocol != protocolGRPC || len(to.Methods) == 0 || !strings.Contains(to.Methods[0], "/"))
	})
}

// changeProtocol changes the protocol of a port of an existing Workload, and adapts the Grants for its WebSockets.
func (g *generator) changeProtocol(workload spec.Ref, index int, protocol string) {
	t := target{workload, g.out[workloadKey(workload)].GetWorkload().Serves[index]}
	wasTCP := isTCPPort(t.port)
	setProtocol(t.port, protocol)
	g.warnNewDefault(workload, t.port)
	grants := slices.DeleteFunc(slices.Clone(g.existing), func(d *spec.Document) bool { return !g.covers(d, t) })
	for _, d := range grants {
		grant := d.GetGrant()
		// A counterpart is an active Grant for the same callers that differs in whether it allows upgrades.
		hasCounterpart := slices.ContainsFunc(grants, func(o *spec.Document) bool {
			other := o.GetGrant()
			return g.active(o) && proto.Equal(other.From, grant.From) && proto.Equal(other.When, grant.When) && len(other.To.Upgrades) != len(grant.To.Upgrades)
		})
		switch upgrades := len(grant.To.Upgrades) > 0; {
		case upgrades && t.port.Upgrades == nil && g.active(d) && !(hasCounterpart && d.IsTemporary()):
			// Without its upgrades, the Grant would allow more. The conflict prevents the change.
		case upgrades && t.port.Upgrades == nil && d.IsTemporary():
			// The Grant would be invalid, and "kubectl apply" cannot delete it.
			closed := g.editable(d).GetGrant()
			if closed.To.Upgrades, closed.Reason = nil, spec.ClosedReason; g.active(d) {
				closed.Until = timestamppb.New(g.Now.Add(-closedMargin).Truncate(closedMargin))
			}
		case t.port.Upgrades != nil && g.active(d) && !limitsRequests(grant.To) && !hasCounterpart && (wasTCP || d.IsTemporary()) && grant.From.GetGateways() == nil:
			g.addWebSocketGrant(d, t)
		}
	}
}

// addWebSocketGrant copies a Grant for a whole port, so that its callers can still open WebSockets when the port becomes
// an HTTP port.
func (g *generator) addWebSocketGrant(whole *spec.Document, t target) {
	d := newDocument(spec.KindGrant, spec.Ref{Namespace: t.workload.Namespace, Name: g.freeDocumentName(spec.KindGrant, t.workload.Namespace, whole.Ref().Name+"-websocket")})
	if whole.IsTemporary() {
		d.Metadata.Labels = map[string]string{spec.TemporaryLabel: spec.TemporaryValue}
	}
	grant := proto.CloneOf(whole.GetGrant())
	grant.To = &ztv1.Target{Services: []string{t.workload.Name}, Ports: []string{t.port.Name}, Upgrades: t.port.Upgrades}
	if g.Renew && whole.IsTemporary() {
		grant.Until = g.expiration()
	}
	d.Spec = &ztv1.Document_Grant{Grant: grant}
	g.put(d)
}

// protocolOfPort returns a port's protocol in the form of a PortSetting.
func protocolOfPort(p *ztv1.Port) string {
	if p.ServerFirst {
		return serverFirst
	}
	return p.Protocol
}

// setProtocol sets a port's protocol. No manifest shows whether an HTTP port receives WebSockets or encoded slashes,
// so a port that was not an HTTP port before accepts both. Grants still decide who may send them.
func setProtocol(p *ztv1.Port, protocol string) {
	wasOpaque := p.Protocol == "" || isTCPPort(p)
	p.Protocol, p.ServerFirst, p.Upgrades = protocol, protocol == serverFirst, nil
	if p.ServerFirst {
		p.Protocol = protocolTCP
	}
	if protocol == protocolHTTP {
		p.Upgrades = []string{"websocket"}
	}
	switch {
	case isTCPPort(p) && p.EncodedSlashes == "allow":
		p.EncodedSlashes = ""
	case wasOpaque && (protocol == protocolHTTP || protocol == protocolHTTP2):
		p.EncodedSlashes = "allow"
	}
}
