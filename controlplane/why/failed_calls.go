package why

import (
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file reports failed calls from the traffic history alone. It must not depend on any diagnosis, because it exists for
// the failures that no diagnosis anticipates.

const (
	// failureWindow is how long a failure is reported after the start of its step in the history. Reports are delayed, so this
	// covers a whole minute of calls.
	failureWindow = 65 * time.Second
	// Failures are significant if there are at least minFailed of them, and one in every failedRatio calls.
	minFailed, failedRatio = 3, 10
)

// An edge identifies the calls from one caller to one port of a service. Its fields match those of a TrafficRow.
type edge struct{ caller, service, port string }

// A tally adds up the calls of an edge from some time until now.
type tally struct {
	since                         time.Time
	connections, allowed, denied  uint64
	counted, abandoned, atService uint64 // the failures that a proxy has counted, and two parts of them
	incomplete                    uint64 // see TrafficCounts.incomplete
}

// failed returns a lower bound, because the counts of the two proxies overlap.
func (t tally) failed() uint64 { return max(t.counted, t.incomplete) }
func (t tally) total() uint64  { return max(t.allowed, t.failed()) }

func isSignificant(failed, total uint64) bool {
	return failed >= minFailed && failed*failedRatio >= total
}

// tallies returns one tally for each point of an edge's rows in the failureWindow, starting with the shortest. It also adds
// older points until there are enough failures to judge an edge with few calls.
func tallies(rows []*ztv1.TrafficRow, now time.Time) (out []tally) {
	type point struct {
		*ztv1.TrafficPoint
		granted bool
	}
	var points []point
	var incomplete, denied uint64
	for _, r := range rows {
		for _, p := range r.Points {
			points = append(points, point{p, r.Grant != ""})
			if now.Sub(p.Time.AsTime()) <= failureWindow+reportDelay {
				incomplete, denied = incomplete+p.Counts.GetIncomplete(), denied+p.Counts.GetDeniedConnections()
			}
		}
	}
	slices.SortFunc(points, func(a, b point) int { return b.Time.AsTime().Compare(a.Time.AsTime()) })
	var t tally
	for n, p := range points {
		c, at := p.Counts, p.Time.AsTime()
		undecided := t.failed() == 1 && t.total() <= minFailed || t.failed() == 2 && t.failed()*failedRatio >= t.total()
		if now.Sub(at) > failureWindow && !at.Equal(t.since) && !undecided {
			break
		}
		calls, counted := trafficstats.CallsOf(c), c.GetServerErrors()+c.GetFailedConnections()
		t.since, t.connections, t.allowed, t.denied = at, t.connections+c.GetConnections(), t.allowed+calls.Allowed, t.denied+calls.Denied
		t.counted, t.abandoned = t.counted+counted, t.abandoned+c.GetAbandoned()
		if p.granted {
			t.atService += counted
		}
		if !trafficstats.MostlyDenied(incomplete, denied) {
			t.incomplete += c.GetIncomplete()
		}
		if n+1 == len(points) || !points[n+1].Time.AsTime().Equal(at) {
			out = append(out, t)
		}
	}
	return out
}

// symptom describes the significant failures in the rows of an edge, or returns nil. It also reports whether some calls work.
func (c *Call) symptom(e edge, rows []*ztv1.TrafficRow) (d *ztv1.Diagnosis, partial bool) {
	// The period starts with the first failure, so that the calls before an outage do not dilute it.
	var t, shorter tally
	var history recentcalls.History
	for _, longer := range tallies(rows, c.Now) {
		failed, total := longer.failed()-shorter.failed(), longer.total()-shorter.total()
		history = slices.Insert(history, 0, recentcalls.Interval{At: longer.since, Failed: failed, Succeeded: total - min(failed, total)})
		if shorter = longer; failed > 0 && isSignificant(longer.failed(), longer.total()) {
			t = longer
		}
	}
	if t.failed() == 0 {
		return nil, false
	}
	d = &ztv1.Diagnosis{Code: codeCallsFail, Severity: SeverityWarning, Subject: e.service, Caller: e.caller, Service: e.service, Port: e.port}
	which := fmt.Sprintf("%d of %d", t.failed(), t.total())
	if t.incomplete > 2*t.counted { // the service's proxy may have counted none of these calls, so the total is unknown
		which = fmt.Sprint(t.failed())
	}
	d.Message = fmt.Sprintf("%s calls from %s to %s failed in the last %s", which, e.caller, e.target(), since(t.since, c.Now))
	if !recentcalls.IsProblem(history.Summary(c.Now)) && history[len(history)-1].Failed == 0 {
		d.Code, d.Message = codeCallsFailed, d.Message+", but the latest calls work"
	} else if isSignificant(t.counted-min(t.abandoned, t.counted), t.total()) || t.connections == 0 && (t.total()-t.failed())*failedRatio <= t.total() {
		// A call without an answer may be a long poll or a one-way message, unless hardly any request works.
		d.Severity = SeverityError
	}
	service, err := spec.ParseRef(e.service, "")
	_, external := c.Index.External(service)
	switch {
	case err != nil:
		d.Subject, d.Hint = e.caller, "the destination is not in the spec; look it up in the access log of the proxy of "+e.caller
	case external:
		d.Hint = "the calls were last seen leaving the mesh; check the external service, and the network on the way to it"
	case t.atService*2 >= t.failed() || !c.isProxy(e.caller):
		d.Hint = fmt.Sprintf("the calls were last seen at the proxy of %s; check the application's log, and the connection from that proxy to the application", service)
	default:
		d.Hint = fmt.Sprintf("the calls were last seen at the proxy of %s; check that %s accepts connections, and look for a firewall, packet loss or a small MTU between the two", e.caller, service)
	}
	return d, t.failed() < t.total()
}

func (e edge) target() string {
	if _, err := spec.ParseRef(e.service, ""); err != nil {
		return "an unknown destination"
	}
	return e.service + prefixed(":", e.port, "")
}

// isProxy reports whether a caller is a workload or a gateway of this mesh.
func (c *Call) isProxy(caller string) bool {
	ref, err := spec.ParseRef(caller, "")
	_, declared := c.Index.Workload(ref)
	return err == nil && (declared || c.Index.IsGateway(ref))
}

// denials describes an edge on which most of a workload's latest calls are denied, or returns nil. Some denials are routine,
// and at a gateway all are.
func (c *Call) denials(e edge, rows []*ztv1.TrafficRow) *ztv1.Diagnosis {
	caller, _ := spec.ParseRef(e.caller, "")
	all := tallies(rows, c.Now)
	if len(all) == 0 || !c.isProxy(e.caller) || c.Index.IsGateway(caller) {
		return nil
	}
	t := all[len(all)-1]
	if t.denied < minFailed || t.denied < t.allowed || all[0].denied < all[0].allowed {
		return nil
	}
	return &ztv1.Diagnosis{
		Code: codeCallsDenied, Severity: SeverityWarning, Subject: e.caller, Caller: e.caller, Service: e.service, Port: e.port,
		Message: fmt.Sprintf("%d of %d calls from %s to %s were denied in the last %s", t.denied, t.denied+t.allowed, e.caller, e.target(), since(t.since, c.Now)),
		Hint:    fmt.Sprintf(`run "ztctl denied --caller %s" for the reasons`, e.caller),
	}
}

// FailedCalls returns a problem for each caller and port whose calls fail at a significant rate. The rows must have time series,
// and be grouped by caller, service, port and grant. The problems that other checks have found only improve the hints.
func FailedCalls(c *Call, rows []*ztv1.TrafficRow, found []*ztv1.Diagnosis) (out []*ztv1.Diagnosis) {
	byEdge, edges := map[edge][]*ztv1.TrafficRow{}, []edge(nil)
	for _, r := range rows {
		e := edge{r.Caller, r.Service, r.Port}
		if byEdge[e] == nil {
			edges = append(edges, e)
		}
		byEdge[e] = append(byEdge[e], r)
	}
	for _, e := range edges {
		// The calls to a Service that work are counted under the workload that received them.
		service, _ := spec.ParseRef(e.service, "")
		rows, ends := byEdge[e], []string{e.service}
		for _, member := range c.Index.Resolve(service) {
			if member != service {
				rows, ends = slices.Concat(rows, byEdge[edge{e.caller, member.String(), e.port}]), append(ends, member.String())
			}
		}
		if d, _ := c.symptom(e, rows); d != nil {
			d.Hint += nextStep(e, ends, found)
			out = append(out, d)
		}
		if d := c.denials(e, rows); d != nil && !slices.ContainsFunc(found, func(p *ztv1.Diagnosis) bool { return p.Caller == e.caller && p.Service == e.service }) {
			out = append(out, d)
		}
	}
	return out
}

// nextStep continues the hint for an edge whose calls go to the given ends.
func nextStep(e edge, ends []string, found []*ztv1.Diagnosis) string {
	for _, p := range found {
		atService := p.Caller == "" && slices.Contains(ends, p.Subject) || p.Caller == e.caller && p.Service == e.service
		atCaller := p.Caller == "" && p.Subject == e.caller && p.Port == ""
		if (atService && (p.Port == "" || p.Port == e.port) || atCaller) && (p.Severity == SeverityError || p.Severity == SeverityWarning && p.Port != "") {
			return fmt.Sprintf("; but first see the problem %q of %s", p.Code, p.Subject)
		}
	}
	return fmt.Sprintf(`; no check has found the cause, so watch the calls with "ztctl top --caller %s"`, e.caller)
}

// checkFailedCalls adds the failures in the traffic history, whatever the other checks have found.
func (w *trace) checkFailedCalls() {
	if !w.allowed || w.caller == (spec.Ref{}) {
		return
	}
	var rows []*ztv1.TrafficRow
	if w.Rows != nil {
		rows = w.Rows(w.caller, w.service, w.portName)
	} else if w.Traffic != nil {
		rows = []*ztv1.TrafficRow{{Points: w.Traffic(w.caller, w.service, w.portName)}}
	}
	d, partial := w.symptom(edge{w.caller.String(), w.service.String(), w.portName}, rows)
	switch {
	case d == nil:
	case d.Code == codeCallsFailed, w.hasProblem():
		w.add("traffic", note, "", "%s", d.Message)
	default:
		w.add("traffic", fault{partial: partial}.state(), d.Hint, "%s", d.Message).Code = d.Code
	}
}
