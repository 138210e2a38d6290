package findings

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// betweenServices checks the rules in the Services area that need only the spec.
func (a *auditor) betweenServices() {
	for _, d := range a.Docs {
		if e := d.GetException(); e != nil && e.Until.AsTime().After(a.Now) {
			a.exception(d, e)
			a.temporaryOpening(d)
		}
		if d.GetMesh() != nil {
			a.plaintextSpans(d)
		}
		if d.GetService() != nil {
			a.unverifiedEncryption(d)
		}
		for i, p := range d.GetWorkload().GetServes() {
			a.tcpPort(d, i, p)
		}
	}
	for _, d := range a.grants {
		a.temporaryOpening(d)
		a.wildcards(d)
		a.l4Grant(d)
		a.unacceptedExternal(d)
	}
}

func (a *auditor) exception(d *spec.Document, e *ztv1.Exception) {
	f := Finding{Evidence: []string{fmt.Sprintf("the Exception expires at %s; reason: %s", timeText(e.Until.AsTime()), e.Reason)}}
	switch e.Finding {
	case spec.FindingPlaintext:
		f.Message = fmt.Sprintf("%s accepts calls without TLS from %s", e.Subject, list(e.Peers))
		f.Fix = a.edit(d, "set up proxies and grants for the callers (\"ztctl plaintext -n %s\" lists them), then remove the Exception", d.Ref().Namespace)
		a.addAt(plaintext, d, "spec.finding", f, a.exceptedBy(d)...)
	case spec.FindingPlaintextEgress:
		f.Message = e.Subject + " can be called without TLS"
		f.Fix = a.edit(d, "remove external.tls.disabled from the Service, and remove the Exception")
		a.addAt(plaintextEgress, d, "spec.finding", f, a.exceptedBy(d)...)
	case spec.FindingPlaintextJWKS:
		f.Message = "the keys of " + e.Subject + " can be fetched without TLS"
		f.Fix = a.edit(d, "use https URLs in the IdentityProvider, and remove the Exception")
		a.addAt(plaintextJWKS, d, "spec.finding", f, a.exceptedBy(d)...)
	}
}

// httpName matches port names that are commonly used for HTTP.
var httpName = regexp.MustCompile(`(^|-)(http|http2|h2c|grpc|rest)(-|$)`)

// tcpPort reports a finding if a TCP port appears to serve HTTP, judging by its name or number. It ignores
// ports that have no grants.
func (a *auditor) tcpPort(d *spec.Document, i int, p *ztv1.Port) {
	if p.Protocol != policy.TCP || p.ServerFirst {
		return
	}
	number := p.Port
	if target, err := netip.ParseAddrPort(p.Target); err == nil {
		number = uint32(target.Port())
	}
	sign := "the port is named " + p.Name
	if !httpName.MatchString(p.Name) {
		if number != 80 && number != 8080 {
			return
		}
		sign = fmt.Sprintf("the application listens on port %d", number)
	}
	var grants []string
	trusted := []string{"port " + p.Name}
	for _, r := range a.rulesOf(d.Ref(), p.Name) {
		grants = append(grants, r.Grant.String())
		grant := a.byKey[spec.Key{Kind: spec.KindGrant, Namespace: r.Grant.Namespace, Name: r.Grant.Name}]
		trusted = append(trusted, labelled(setText(conditionsOf(grant.GetGrant().GetWhen())), callerNames(r.Callers))...)
	}
	if grants == nil {
		return
	}
	a.addAt(httpAsTCP, d, fmt.Sprintf("spec.serves[%d].protocol", i), Finding{
		Message:  "port " + p.Name + " is declared as TCP but appears to serve HTTP",
		Evidence: []string{sign, "the following grants allow all traffic to the port without inspection: " + list(grants)},
		Fix:      a.edit(d, "set protocol to http, http2, or grpc; remove the port from its callers' tcpCalls; and list methods and paths in its grants"),
	}, trusted...)
}

func (a *auditor) wildcards(d *spec.Document) {
	from, to := d.GetGrant().GetFrom(), d.GetGrant().GetTo()
	opened := opens(a.openings[d.Ref()])
	callers := Finding{Evidence: []string{opened}, Fix: a.edit(d, "list the callers in from.workloads; \"ztctl suggest\" can find them in recorded traffic")}
	switch {
	case from.GetAnyWorkload():
		callers.Message = "calls from any workload are allowed"
		a.addAt(anyCaller, d, "spec.from.anyWorkload", callers, a.accessOf(d)...)
	case len(from.GetNamespaces()) > 0:
		callers.Message = "calls from every workload in the namespaces " + list(from.Namespaces) + " are allowed"
		a.addAt(wildcardCaller, d, "spec.from.namespaces", callers, a.accessOf(d)...)
	case len(from.GetSegments()) > 0:
		callers.Message = "calls from every workload in the segments " + list(from.Segments) + " are allowed"
		a.addAt(wildcardCaller, d, "spec.from.segments", callers, a.accessOf(d)...)
	}
	targets := Finding{Evidence: []string{opened}, Fix: a.edit(d,
		"replace the grant with one grant in each target namespace, and list the services in to.services")}
	switch {
	case to.GetAllServices():
		targets.Message = "the grant opens the ports " + list(to.Ports) + " on all services"
		a.addAt(wildcardTarget, d, "spec.to.allServices", targets, a.accessOf(d)...)
	case len(to.GetNamespaces()) > 0:
		targets.Message = "the grant opens the ports " + list(to.Ports) + " on all services in the namespaces " + list(to.Namespaces)
		a.addAt(wildcardTarget, d, "spec.to.namespaces", targets, a.accessOf(d)...)
	}
}

// l4Grant reports a finding if a grant for an HTTP or gRPC port checks only the connection and not the
// individual requests.
func (a *auditor) l4Grant(d *spec.Document) {
	to := d.GetGrant().GetTo()
	if !anyMethod(to) || len(to.GetExcept()) > 0 || !anyPath(to) {
		return
	}
	ports := a.openingsWhere(d, func(o opening) bool {
		return o.port.Protocol != policy.TCP && o.Users == nil && o.Headers == nil && !readsRequest(o.CEL) && !o.hasAuthorizer()
	})
	if ports == nil {
		return
	}
	allowed, evidence := "send any request", "the grant does not restrict methods or paths"
	if len(to.GetUpgrades()) > 0 {
		allowed = "open a WebSocket on any path"
	}
	if len(to.GetMethods())+len(to.GetPaths()) > 0 {
		evidence = "the grant's methods and paths match almost every request"
	}
	a.addAt(l4Grant, d, "spec.to", Finding{
		Message:  ports[0].Callers.String() + " can " + allowed,
		Evidence: []string{evidence, opens(ports)},
		Fix:      a.edit(d, "set to.methods and to.paths (\"ztctl suggest\" can find them in recorded traffic), and use a separate grant for TCP ports"),
	}, a.accessOf(d)...)
}

var usualMethods = []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"}

// anyMethod reports whether a grant is effectively unrestricted by HTTP method. That is true if the grant
// allows all common HTTP methods. It is also true if the grant allows WebSocket upgrades, because every
// WebSocket handshake uses the same method and a method list therefore restricts nothing.
func anyMethod(to *ztv1.Target) bool {
	lacks := func(method string) bool { return !slices.Contains(to.GetMethods(), method) }
	return len(to.GetMethods()) == 0 || len(to.GetUpgrades()) > 0 || !slices.ContainsFunc(usualMethods, lacks)
}

// unnamed is a placeholder for a path segment or method that no grant lists explicitly.
const unnamed = "\x00"

// anyPath reports whether a grant allows all paths below "/", ignoring the grant's exceptions.
func anyPath(to *ztv1.Target) bool {
	if len(to.GetPaths())+len(to.GetUserPaths()) == 0 {
		return true
	}
	for depth := 1; depth <= spec.MaxSegments+1; depth++ {
		path := strings.Repeat("/"+unnamed, depth)
		if !slices.ContainsFunc(to.GetPaths(), func(p string) bool { return policy.PathOf(p).Matches(path) }) {
			return false
		}
	}
	return true
}

// readsRequest reports whether a CEL expression reads any request attribute other than the time and the
// caller.
func readsRequest(e *spec.Expr) bool {
	return e != nil && (len(e.Headers()) > 0 || slices.ContainsFunc(spec.CELVariables(), func(name string) bool {
		return strings.HasPrefix(name, "request.") && name != "request.time" && e.Reads(name)
	}))
}

func (a *auditor) openingsWhere(grant *spec.Document, keep func(opening) bool) (out []opening) {
	for _, o := range a.openings[grant.Ref()] {
		if keep(o) {
			out = append(out, o)
		}
	}
	return out
}

// opens returns an evidence line that lists the ports that a grant opens.
func opens(ports []opening) string {
	if len(ports) == 0 {
		return "the grant does not apply to any port yet"
	}
	names := make([]string, len(ports))
	for i, o := range ports {
		names[i] = o.name()
	}
	return "the grant opens " + list(names)
}

func labelled(label string, items []string) []string {
	out := make([]string, len(items))
	for i, item := range items {
		out[i] = label + " " + item
	}
	return out
}

// temporaryOpening reports an active Grant or Exception that "ztctl suggest" is meant to replace.
func (a *auditor) temporaryOpening(d *spec.Document) {
	if !d.IsTemporary() {
		return
	}
	f := Finding{Fix: Fix{
		"after the applications have had their usual traffic, run the following command and apply its output",
		"ztctl suggest -n " + d.Ref().Namespace,
	}}
	if e := d.GetException(); e != nil {
		f.Message = fmt.Sprintf("the temporary Exception opens %s until %s", e.Subject, timeText(e.Until.AsTime()))
		f.Evidence = []string{"the peers are " + list(e.Peers)}
		a.addAt(temporaryAccess, d, "metadata", f, a.exceptedBy(d)...)
		return
	}
	g := d.GetGrant()
	f.Message, f.Evidence = "the temporary grant never expires", []string{opens(a.openings[d.Ref()])}
	if g.Until != nil {
		f.Message = "the temporary grant is active until " + timeText(g.Until.AsTime())
	}
	if g.Learn {
		f.Evidence = append(f.Evidence, "its services are in learning mode, so every request is recorded")
	}
	a.addAt(temporaryAccess, d, "metadata", f, append(a.accessOf(d), "until "+timeText(g.Until.AsTime()))...)
}
