// Package budget computes how long the workloads in a mesh can survive a full or partial control plane
// outage. It also produces warnings for workloads that would not survive an outage of the target duration.
// The package does not read the clock or contact servers. Package api supplies the current time and the
// certificate lifetimes that the proxies report.
package budget

import (
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// LongestTTL is the maximum svidTTL that a spec can set.
const LongestTTL = 24 * time.Hour

// Conditions holds the inputs that are the same for all instances of a workload.
type Conditions struct {
	Now     time.Time
	Target  time.Duration // how long the workload should survive without any server; 0 means no target
	SVIDTTL time.Duration // the workload's svidTTL setting
	Silence time.Duration // how long servers keep renewing certificates without a leader
	// Intermediate is the earliest time at which a server would become unable to sign certificates, assuming
	// that the intermediate CA certificates are not renewed. It is zero if unknown.
	Intermediate time.Time
}

// Instance is a workload instance that is connected to a server.
type Instance struct {
	ID    string
	Agent bool // whether the instance runs an agent; if not, a server renews the proxy's certificate
	SPIRE bool // whether SPIRE issues and renews the proxy's certificate, independently of the ztmesh servers
	// Proxyless is true if the application runs without an Envoy proxy. The control plane servers then
	// authorize the application's callers.
	Proxyless bool
	// Lifetimes is nil if the instance's credential lifetimes are unknown.
	Lifetimes *ztv1.Lifetimes
}

// Of returns the outage budget of a workload. instances must not be empty.
func Of(workload string, instances []Instance, c Conditions) *ztv1.WorkloadBudget {
	out := &ztv1.WorkloadBudget{Workload: workload, Instances: uint32(len(instances))}
	forecasts := make([]forecast, len(instances))
	for n, i := range instances {
		forecasts[n] = c.forecast(i)
	}
	slices.SortStableFunc(forecasts, func(a, b forecast) int { return a.ends.Compare(b.ends) })
	total := forecasts[0] // accumulates the earliest value of each deadline
	for _, f := range forecasts {
		if f.assumed {
			out.Assumed++
		}
		if out.Warning == "" {
			out.Warning, out.Hint = f.warning, f.hint
		}
		total.restart, total.least = earlier(total.restart, f.restart), min(total.least, f.least)
		total.noLeader, total.noCA = earlier(total.noLeader, f.noLeader), earlier(total.noCA, f.noCA)
	}
	out.First = total.id
	if total.ends.Before(never) {
		out.Until, out.AtLeast = timestamppb.New(total.ends), durationpb.New(total.least)
	}
	out.WithoutControlPlane, out.AfterRestart = c.until(total.ends), c.until(total.restart)
	out.WithoutQuorum, out.WithoutCa = c.until(total.noLeader), c.until(total.noCA)
	return out
}

// The never variable is a far-future time that means "no deadline". It is used for instances that do not
// depend on any server.
var never = time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC)

// The until method returns the time remaining before t, or 0 if t has passed. It returns nil if t is the
// far-future value that means no deadline.
func (c Conditions) until(t time.Time) *durationpb.Duration {
	if !t.Before(never) {
		return nil
	}
	return durationpb.New(max(t.Sub(c.Now), 0))
}

// forecast holds the times at which an instance stops working in each kind of outage.
type forecast struct {
	id            string
	assumed       bool
	ends          time.Time // when the certificate expires if no server is available
	restart       time.Time // the deadline for a proxy that restarts during the outage
	noLeader      time.Time
	noCA          time.Time
	least         time.Duration // see WorkloadBudget.at_least
	warning, hint string
}

// forecast computes the forecast for one instance.
func (c Conditions) forecast(i Instance) forecast {
	l := i.Lifetimes
	if l.GetSvidNotAfter() == nil || l.GetSvidRenewal() == nil {
		// The instance's actual certificate lifetimes are unknown, so assume the worst case for on-schedule
		// renewals: the certificate is due for renewal right now, and half of its lifetime remains.
		l = &ztv1.Lifetimes{SvidNotAfter: timestamppb.New(c.Now.Add(c.SVIDTTL / 2)), SvidRenewal: timestamppb.New(c.Now)}
		if i.Agent {
			l.StoredUntil = l.SvidNotAfter
		}
	}
	if i.SPIRE {
		f := forecast{id: i.ID, ends: never, assumed: l != i.Lifetimes, restart: c.restartable(i, l, never), noLeader: never, noCA: never, least: math.MaxInt64}
		f.warning, f.hint = c.shortage(i, f, never)
		return f
	}
	ends, renewal := l.SvidNotAfter.AsTime(), l.SvidRenewal.AsTime()
	half := ends.Sub(renewal) // certificates are renewed halfway through their lifetime
	f := forecast{id: i.ID, assumed: l != i.Lifetimes, ends: ends, noLeader: ends, noCA: ends, least: min(half, c.SVIDTTL/2)}
	f.restart = c.restartable(i, l, ends)
	if late := c.Now.Sub(renewal); late > max(10*time.Second, min(5*time.Minute, half/10)) {
		f.least = max(ends.Sub(c.Now), 0)
		f.warning, f.hint = c.overdue(i, l)
		return f
	}
	f.noLeader = later(ends, c.renewedWithoutLeader(renewal, half))
	if !c.Intermediate.IsZero() {
		last := c.Intermediate
		if l.NodeNotAfter != nil { // the node certificate authenticates renewal requests
			last = earlier(last, l.NodeNotAfter.AsTime())
		}
		f.noCA = later(ends, last)
	}
	f.warning, f.hint = c.shortage(i, f, renewal)
	return f
}

// restartable returns the time until which an instance's proxy can be restarted while no server is reachable.
// Such a restart needs the credentials that the agent has stored, so the result is the current time if the
// instance has no agent or no stored credentials.
func (c Conditions) restartable(i Instance, l *ztv1.Lifetimes, ends time.Time) time.Time {
	if !i.Agent || l.StoredUntil == nil {
		return c.Now
	}
	ends = earlier(ends, l.StoredUntil.AsTime())
	if l.NodeNotAfter != nil { // an agent cannot start with an expired node certificate
		ends = earlier(ends, l.NodeNotAfter.AsTime())
	}
	return ends
}

// renewedWithoutLeader returns the earliest time at which an instance's certificate could expire if the
// cluster lost its leader now. Servers keep renewing certificates for a limited period after they lose the
// leader. If the instance's next renewal is scheduled after that period, the result is the zero time.
// Otherwise, the calculation assumes the worst case, in which the next renewal happens early by a tenth of
// the certificate's lifetime.
func (c Conditions) renewedWithoutLeader(renewal time.Time, half time.Duration) time.Time {
	stop := c.Now.Add(c.Silence)
	if renewal.After(stop) {
		return time.Time{}
	}
	// Find the earliest possible time of the last renewal that succeeds before the servers stop renewing.
	// There are two lower bounds:
	//   - The next scheduled renewal is due before the servers stop, so the last renewal is either that
	//     renewal or a later one.
	//   - Renewals repeat every half lifetime, so the last renewal is at most half a lifetime before the
	//     servers stop.
	last := later(later(c.Now, renewal.Add(-half/5)), stop.Add(-c.SVIDTTL/2))
	return last.Add(c.SVIDTTL)
}

// overdue returns a warning and a hint for an instance whose certificate renewal is overdue.
func (c Conditions) overdue(i Instance, l *ztv1.Lifetimes) (warning, hint string) {
	ends := l.SvidNotAfter.AsTime()
	state := fmt.Sprintf("expires in %s", spec.FormatDuration(ends.Sub(c.Now).Round(time.Second)))
	if !ends.After(c.Now) {
		state = "has expired"
	}
	warning = fmt.Sprintf("the certificate of %s %s; the renewal that was due at %s did not happen", i.ID, state, l.SvidRenewal.AsTime().UTC().Format(time.RFC3339))
	if l.RenewalError != "" {
		warning += ": " + l.RenewalError
	}
	if i.Agent {
		return warning, "check the agent's log for the cause; run \"ztagent status\" on the instance's host to see how much time remains"
	}
	return warning, "to find the cause, check the log of the server that the instance is connected to"
}

// shortage returns a warning and a hint for an instance that would not survive an outage of the target
// duration, even though its certificate is renewed on schedule.
func (c Conditions) shortage(i Instance, f forecast, renewal time.Time) (warning, hint string) {
	switch {
	case c.Target == 0:
		return "", ""
	case c.SVIDTTL/2 < c.Target && !i.SPIRE:
		return fmt.Sprintf("certificates are valid for %s and are renewed halfway through that time, so "+
				"a certificate may have only %s left when an outage begins", spec.FormatDuration(c.SVIDTTL), spec.FormatDuration(c.SVIDTTL/2)),
			fmt.Sprintf("set svidTTL to %s in the workload's Segment or in the Mesh", spec.FormatDuration(min(2*c.Target, LongestTTL)))
	case f.least < c.Target:
		return fmt.Sprintf("the certificate of %s was issued with a shorter lifetime than the current svidTTL setting", i.ID),
			fmt.Sprintf("the certificate will be replaced at %s", renewal.UTC().Format(time.RFC3339))
	case i.Proxyless:
		return fmt.Sprintf("%s has no Envoy proxy, so during a server outage it denies every request for which it has no cached decision", i.ID),
			"run the application behind an Envoy proxy"
	case !i.Agent:
		return fmt.Sprintf("%s has no agent, so its proxy cannot restart during a server outage", i.ID), "run the proxy with ztagent"
	case f.restart.Sub(c.Now) < c.Target && f.restart.Before(f.ends):
		return fmt.Sprintf("the proxy of %s cannot restart during a server outage, because its agent has not stored a recent configuration", i.ID),
			"if the agent has just started, wait two minutes; otherwise, check the agent's log for the cause"
	}
	return "", ""
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
