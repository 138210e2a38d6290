package findings

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file builds the text descriptions of access that are hashed to produce finding fingerprints. Names are
// resolved first, so different spellings of a name produce the same description. The text must never change,
// because existing baselines store the fingerprints. For that reason, this file does not reuse the
// descriptions in package policy, which may be reworded.

// accessOf describes the access that a grant gives, for use in a finding's fingerprint. The description
// covers the grant's callers, targets, requests, and conditions. To keep the fingerprint stable, it omits the
// expiration time, which changes with every review, and the workloads that currently match a wildcard.
func (a *auditor) accessOf(d *spec.Document) []string {
	g := d.GetGrant()
	return slices.Concat(a.callersOf(d), usersOf(g.GetFrom().GetUsers()), a.targetsOf(d), patternsOf(g.GetTo()), conditionsOf(g.GetWhen()),
		labelled("approver", usersOf(g.GetOnRequest().GetApprovers())))
}

// callersOf returns the callers that a grant lists, with each Segment expanded to its members.
func (a *auditor) callersOf(d *spec.Document) []string {
	from := d.GetGrant().GetFrom()
	out := callerNames(policy.Callers{Any: from.GetAnyWorkload(), Namespaces: from.GetNamespaces(), IDs: from.GetSpiffeIds()})
	out = append(out, labelled("workload", resolved(from.GetWorkloads(), d.Ref().Namespace))...)
	out = append(out, labelled("gateway", resolved(from.GetGateways(), d.Ref().Namespace))...)
	for _, name := range from.GetSegments() {
		out = append(out, membersOf(a.byKey[spec.Key{Kind: spec.KindSegment, Namespace: spec.MeshNamespace, Name: name}])...)
	}
	return out
}

func callerNames(c policy.Callers) []string {
	out := slices.Concat(labelled("namespace", c.Namespaces), labelled("id", c.IDs))
	for _, w := range c.Workloads {
		out = append(out, "workload "+w.String())
	}
	for _, g := range c.Gateways {
		out = append(out, "gateway "+g.String())
	}
	if c.Any {
		out = append(out, "any workload")
	}
	return out
}

// membersOf returns the namespaces and workloads that a Segment lists. The result is empty for other kinds of
// documents.
func membersOf(d *spec.Document) []string {
	if d == nil {
		return nil
	}
	s := d.GetSegment()
	return slices.Concat(labelled("namespace", s.GetNamespaces()), labelled("workload", resolved(s.GetWorkloads(), "")))
}

// targetsOf describes the targets of a grant for use in a finding's fingerprint. If the grant targets whole
// namespaces or all services, the description names that wildcard target. Otherwise, the description lists
// each port that the grant opens, with any restrictions that the Segment of the port's workload adds.
func (a *auditor) targetsOf(d *spec.Document) (out []string) {
	to := d.GetGrant().GetTo()
	switch {
	case to.GetAllServices():
		return append(labelled("port", to.Ports), "all services")
	case len(to.GetNamespaces()) > 0:
		return slices.Concat(labelled("port", to.Ports), labelled("services of", to.Namespaces))
	}
	named := resolved(d.GetGrant().GetFrom().GetGateways(), d.Ref().Namespace)
	for _, o := range a.openings[d.Ref()] {
		o.Callers.Gateways = slices.DeleteFunc(slices.Clone(o.Callers.Gateways), func(g spec.Ref) bool { return !slices.Contains(named, g.String()) })
		limits := callerNames(o.Callers)
		if o.Users != nil {
			limits = append(limits, "provider "+o.Users.Provider)
		}
		out = append(out, "opens "+o.name()+" "+setText(limits))
		if o.workload == nil {
			out = append(out, labelled(o.name(), a.addressesOf(o.service))...)
		}
	}
	return out
}

// addressesOf returns the host and port of each address of an external service.
func (a *auditor) addressesOf(service spec.Ref) (out []string) {
	e := a.byKey[spec.Key{Kind: spec.KindService, Namespace: service.Namespace, Name: service.Name}]
	if e == nil {
		return nil
	}
	external := e.GetService().GetExternal()
	for _, host := range external.GetHosts() {
		out = append(out, fmt.Sprintf("host %s:%d", strings.ToLower(host), external.Port))
	}
	return append(out, labelled("port range", spec.ExternalPortRanges(external).Strings())...)
}

// patternsOf describes the methods, upgrades, paths, and exceptions that a grant lists.
func patternsOf(to *ztv1.Target) []string {
	out := slices.Concat(labelled("method", to.GetMethods()), labelled("upgrade", to.GetUpgrades()))
	if !slices.Contains(to.GetPaths(), "/**") { // "/**" is equivalent to listing no paths
		out = append(out, labelled("user path", to.GetUserPaths())...)
		for _, p := range to.GetPaths() {
			out = append(out, "path "+policy.PathOf(p).String())
		}
	}
	for _, x := range to.GetExcept() {
		entry := labelled("method", x.GetMethods())
		for _, p := range x.GetPaths() { // an exception matches its path and all subpaths, ignoring case
			entry = append(entry, "path "+strings.TrimRight(strings.TrimSuffix(strings.ToLower(policy.PathOf(p).String()), "**"), "/"))
		}
		out = append(out, "except "+setText(entry))
	}
	return out
}

// usersOf describes the requirements that a user's JWT must meet.
func usersOf(u *ztv1.Users) []string {
	if u == nil {
		return nil
	}
	out := slices.Concat([]string{"provider " + u.Provider}, labelled("subject", u.Subjects), labelled("acr", u.Acr), labelled("amr", u.Amr))
	for name, values := range u.Claims {
		out = append(out, labelled("claim "+name, values.GetValues())...)
	}
	if u.MaxAge != nil {
		out = append(out, fmt.Sprint("max age ", u.MaxAge.AsDuration()))
	}
	return out
}

// conditionsOf describes the conditions of a grant.
func conditionsOf(w *ztv1.When) []string {
	out := labelled("source", w.GetSourceCidrs())
	for name, values := range w.GetHeaders() {
		out = append(out, labelled("header "+strings.ToLower(name), values.GetValues())...)
	}
	for _, x := range w.GetWindows() {
		out = append(out, fmt.Sprintf("window %s %s-%s %s", x.Zone, x.Start, x.End, setText(x.Days)))
	}
	if text := strings.TrimSpace(w.GetCel()); text != "" {
		out = append(out, "cel "+text)
	}
	return out
}

// exceptedBy describes the subject and peers that an Exception trusts, and its expiration time.
func (a *auditor) exceptedBy(d *spec.Document) []string {
	e := d.GetException()
	subject, port, _ := spec.ParseServicePort(e.Subject, d.Ref().Namespace) // the spec has been validated
	out := append(labelled("peer", e.Peers), "subject "+subject.String()+":"+port, "until "+timeText(e.Until.AsTime()))
	switch e.Finding {
	case spec.FindingPlaintextEgress:
		out = append(out, a.addressesOf(subject)...)
	case spec.FindingPlaintextJWKS:
		if p := a.byKey[spec.Key{Kind: spec.KindIdentityProvider, Namespace: subject.Namespace, Name: subject.Name}]; p != nil {
			out = append(out, "issuer "+p.GetIdentityProvider().GetIssuer(), "keys "+p.GetIdentityProvider().GetJwks().GetUri())
		}
	}
	return out
}

// resolved returns names as namespace-qualified references.
func resolved(names []string, namespace string) []string {
	out := make([]string, len(names))
	for i, name := range names {
		if out[i] = name; !strings.Contains(name, "/") {
			out[i] = namespace + "/" + name
		}
	}
	return out
}

// setText formats a set of strings so that the result does not depend on their order.
func setText(items []string) string { return fmt.Sprintf("%q", sortedSet(items)) }
