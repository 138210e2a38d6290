package learn

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// aboutReopening is the assumption under which an Exception serves a caller that has joined the mesh. The Exception keeps
// the caller's direct connection open, but does not admit its next connection.
const aboutReopening = "whether the caller reopens its connection"

// evaluateDirect returns the outcome for a connection that bypasses the proxy. The connection counts as allowed only if
// agents would keep it open.
func (j *Judge) evaluateDirect(r traffic.Request) outcome {
	if r.IsDial() {
		caller, _ := j.ix.WorkloadOf(r.Caller)
		_, d := j.ix.DecideDirectDial(caller, r.Dialed, r.First)
		if !d.Allowed {
			return outcome{reason: d.Reason}
		}
		o := j.evaluateDial(r)
		o.ways, o.reason = ways{nil}, d.Reason
		return o
	}
	d := j.ix.DecideDirect(policy.Request{CallerID: r.Caller, Service: r.Service, Port: r.Port, Source: r.Source, Time: r.First})
	o := outcome{reason: d.Reason}
	switch {
	case !d.Allowed:
	case d.Grants == nil && !r.Plaintext:
		o.ways = ways{{{about: aboutReopening}}}
	default:
		o.ways = ways{nil}
	}
	rules := j.rules(r.Service, r.Port)
	for i := range rules {
		if rules[i].Upgrades == nil && slices.Contains(d.Grants, rules[i].Grant) {
			o.matches = append(o.matches, match{at: r.Service, rule: &rules[i], ways: ways{nil}})
		}
	}
	return o
}

// addDirect records a direct connection from a workload to a port in the mesh. No proxy sees the requests on that
// connection, so a suggestion must keep all of the caller's access to the port.
func (l *Learner) addDirect(r traffic.Request, o outcome) {
	caller := l.judge.callerName(r)
	call := directCall{caller, r.Service, r.Port}
	if !r.Source.IsValid() { // only the callee's agent records an address
		l.reported[call] = true
	}
	whole := func(grant, service spec.Ref, upgrade string) {
		at := l.route(r, service, r.Service)
		at.upgrade = upgrade
		c := l.callsOf(grant, at)
		if r.Source.IsValid() {
			c.direct, c.directFrom = call, r.Source
		}
		if c.whole = true; !r.TCP {
			c.note(fmt.Sprintf("%s keeps all methods and paths of %s:%s, because the requests on its direct connection are not visible; "+
				"reopen the connection, and later run suggest with a --since that excludes it", caller, r.Service, r.Port))
		}
	}
	for _, m := range o.matches {
		if l.seen[m.rule.Grant] == nil {
			l.seen[m.rule.Grant] = map[route]*calls{} // stays empty if another grant covers the connection
		}
	}
	needed, rules := l.essential(r, o.matches), l.judge.ix.RulesFor(r.Caller, r.Service, r.Port)
	for i := range rules {
		rule := &rules[i]
		switch {
		case !rule.Until.IsZero() && !r.First.Before(rule.Until):
		case slices.ContainsFunc(needed, func(m match) bool { return m.rule.Grant == rule.Grant }), rule.Upgrades != nil && rule.Unrestricted():
			l.counts[rule.Grant] += r.Count
			for _, service := range l.namesOf(r, match{at: r.Service, rule: rule}) {
				whole(rule.Grant, service, strings.Join(rule.Upgrades, " "))
			}
		case r.Verdict != traffic.Denied && (len(needed) == 0 || rule.Upgrades != nil):
			l.pinned[rule.Grant] = fmt.Sprintf("%s has a direct connection to %s:%s, whose requests are not visible; reopen the connection, "+
				"because this grant does not keep it open", caller, r.Service, r.Port)
		}
	}
	// A Grant that takes over from an Exception admits fewer callers than the Exception did.
	excepted := r.Verdict == traffic.Allowed && len(o.ways) > 0
	asked := excepted || l.options.Denied || l.options.Passed && r.Verdict != traffic.Denied
	active := slices.ContainsFunc(rules, func(rule policy.Rule) bool { return rule.Until.IsZero() || r.First.Before(rule.Until) })
	if asked && !active && reason.Parse(o.reason).Kind != reason.Block && cmp.Or(l.options.Namespace, r.Service.Namespace) == r.Service.Namespace {
		whole(spec.Ref{}, r.Service, "")
	}
}

// directCall identifies the direct connections from a workload to a port.
type directCall struct {
	caller  string
	service spec.Ref
	port    string
}

// presumedCaller returns a note if only an address identifies the caller of a direct connection.
func (l *Learner) presumedCaller(c *calls) []string {
	if !c.directFrom.IsValid() || l.reported[c.direct] {
		return nil
	}
	return []string{fmt.Sprintf("%s is presumed to be the caller of %s:%s, because it runs at %s, but its agent has not reported the "+
		"direct connection; check that no other program on that host has opened it", c.direct.caller, c.direct.service, c.direct.port, c.directFrom)}
}

// presumedCallers returns the notes of presumedCaller for a new grant.
func (l *Learner) presumedCallers(s shape) (notes []string) {
	for at, c := range l.seen[spec.Ref{}] {
		if c.directFrom.IsValid() && at.service.Namespace == s.namespace &&
			slices.Contains(s.services, at.service.Name) && slices.Contains(s.ports, at.port) && slices.Contains(s.callers, at.caller) {
			notes = append(notes, l.presumedCaller(c)...)
		}
	}
	slices.Sort(notes)
	return notes[:min(len(notes), maxNotes)]
}
