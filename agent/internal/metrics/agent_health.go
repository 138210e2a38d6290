package metrics

import (
	"crypto/x509"
	"runtime"
	runtimemetrics "runtime/metrics"
	"slices"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/credentials"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/leases"
	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/agent/internal/reporting"
	"github.com/ztmesh/ztmesh/agent/relay"
	"github.com/ztmesh/ztmesh/internal/version"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
)

// State describes an agent's health. It contains no traffic data.
type State struct {
	Workload string // namespace/name
	Started  time.Time
	Restarts *parent.Restarts // nil unless the agent has a parent process
	// Instance is nil until the agent has enrolled and started to serve.
	Instance *Instance
}

// Instance describes an enrolled instance.
type Instance struct {
	SVID, Node               *x509.Certificate
	SVIDRenewal, NodeRenewal *Renewals
	Roots                    []*x509.Certificate // the signing root comes first
	DiskWritable             bool
	Proxy                    *Proxy // nil if the instance is proxyless
}

// Proxy describes an instance's proxy, as far as the agent can tell without querying Envoy.
type Proxy struct {
	Config       relay.Status
	Confirmed    time.Time // when a server last confirmed the configuration
	StartsUntil  time.Time // see agent.Outage
	Supervised   bool      // whether the agent runs Envoy
	Restarts     uint64
	Processes    *envoyproc.Status // nil unless the agent upgrades Envoy
	Interception Interception
	Reports      reporting.Status
	Credentials  []credentials.Status
	Leases       leases.Status

	Applications    map[string]string // see agent.Status.Ports
	RefusedConnects uint64

	MaxHeap         uint64 // the limit of Envoy's heap in bytes, or 0
	ShedConnections uint64 // connections that the agent has reset to make room
}

// Interception is the state of an instance's interception rules.
type Interception string

// These constants are the states of the interception rules.
const (
	Off     Interception = "off"
	Pending Interception = "pending" // the agent has no configuration to derive the rules from yet
	Active  Interception = "active"
	Failed  Interception = "failed" // the last update of the rules failed
)

// Renewals counts the attempts to renew a certificate. It is safe for concurrent use.
type Renewals struct{ succeeded, failed atomic.Uint64 }

// Count records the result of an attempt.
func (r *Renewals) Count(err error) {
	if err == nil {
		r.succeeded.Add(1)
	} else {
		r.failed.Add(1)
	}
}

func (s State) write(out output) {
	out.gauge("build_info", "The agent's version. The value is always 1.", 1, "version", version.Of(""), "go_version", runtime.Version())
	out.timestamp("start", "When the agent started.", s.Started)
	if r := s.Restarts; r != nil {
		const help = `Times that the parent process has replaced the agent, after a "crash" or a "reload".`
		out.counter("restarts_total", help, r.Crashes, "reason", "crash")
		out.counter("restarts_total", help, r.Reloads, "reason", "reload")
	}
	out.gauge("goroutines", "The number of goroutines in the agent.", float64(runtime.NumGoroutine()))
	heap := []runtimemetrics.Sample{{Name: "/gc/heap/live:bytes"}}
	runtimemetrics.Read(heap)
	out.gauge("heap_live_bytes", "The agent's heap memory that was in use at the last garbage collection.", float64(heap[0].Value.Uint64()))
	out.flag("enrolled", "Whether the agent has an enrolled instance. Until then, most other metrics are absent.", s.Instance != nil)
	in := s.Instance
	if in == nil {
		return
	}
	writeCertificate(out, "workload", in.SVID, in.SVIDRenewal)
	writeCertificate(out, "instance", in.Node, in.NodeRenewal)
	if len(in.Roots) > 0 {
		const help = `When the "signing" root, and the "earliest" of all trusted roots, expire.`
		earliest := slices.MinFunc(in.Roots, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
		out.timestamp("root_expiry", help, in.Roots[0].NotAfter, "root", "signing")
		out.timestamp("root_expiry", help, earliest.NotAfter, "root", "earliest")
	}
	out.timestamp("serves_until", "Until when the instance can establish connections without the control plane.", in.SVID.NotAfter)
	out.flag("data_dir_writable", "Whether the agent can write to its data directory.", in.DiskWritable)
	if in.Proxy != nil {
		in.Proxy.write(out)
	}
}

func writeCertificate(out output, name string, c *x509.Certificate, r *Renewals) {
	const renewals = "Attempts to renew the certificate."
	out.timestamp("certificate_expiry", `When the "workload" certificate, or the agent's own "instance" certificate, expires.`, c.NotAfter, "certificate", name)
	out.timestamp("certificate_issued", "When the certificate became valid.", c.NotBefore, "certificate", name)
	out.counter("certificate_renewals_total", renewals, r.succeeded.Load(), "certificate", name, "result", "success")
	out.counter("certificate_renewals_total", renewals, r.failed.Load(), "certificate", name, "result", "failure")
}

func (p *Proxy) write(out output) {
	for _, source := range []string{relay.FromServer, relay.FromStore, relay.FromNone} {
		out.flag("config_source", `Whether Envoy's configuration comes from a "server", from the "store" on disk, or from "none".`, p.Config.Source == source, "source", source)
	}
	out.timestamp("config_source_changed", "When the source of Envoy's configuration last changed.", p.Config.Since)
	out.timestamp("config_confirmed", "When a server last confirmed that Envoy's configuration was current, which happens about once a minute.", p.Confirmed)
	out.timestamp("starts_until", "Until when Envoy can restart without the control plane.", p.StartsUntil)
	out.flag("instance_conflict", "Whether the servers reject the agent because another machine runs the instance.", p.Config.Conflict != "")
	if p.Supervised {
		out.counter("envoy_restarts_total", "Times that Envoy exited or failed to start, and was started again.", p.Restarts)
		out.counter("envoy_shed_connections_total", "Connections that were reset because Envoy was near its memory or connection limit.", p.ShedConnections)
	}
	if p.MaxHeap > 0 {
		out.gauge("envoy_memory_limit_bytes", "The limit of Envoy's heap.", float64(p.MaxHeap))
	}
	for _, state := range []Interception{Off, Pending, Active, Failed} {
		out.flag("interception", `Whether the interception rules are "off", "pending", "active" or "failed".`, p.Interception == state, "state", string(state))
	}
	out.gauge("traffic_reports_pending", "Overdue traffic reports that no server has acknowledged.", float64(p.Reports.Pending))
	out.timestamp("traffic_reports_oldest", "The start of the oldest overdue traffic report.", p.Reports.Oldest)
	out.counter("traffic_dropped_total", "Requests and connections that are missing from the traffic reports because of a limit.", p.Reports.Dropped)
	p.writeApplications(out)
	p.writeUpgrade(out)
	p.writeCredentials(out)
	p.writeLeases(out)
}

// writeApplications omits the names of the ports, because these metrics do not require the token.
func (p *Proxy) writeApplications(out output) {
	count := map[string]float64{}
	for _, state := range p.Applications {
		count[state]++
	}
	for _, state := range []string{"listening", "not-listening", "unknown"} {
		out.gauge("ports", `The served ports whose application is "listening", "not-listening" or "unknown".`, count[state], "state", state)
	}
	out.counter("connects_refused_total", "The application's connections that were refused because their destination was dead.", p.RefusedConnects)
}

func (p *Proxy) writeUpgrade(out output) {
	if p.Processes == nil {
		return
	}
	const help = `Whether an upgrade of Envoy is "starting", is "waiting", has "failed", or has left an old process "draining".`
	out.flag("envoy_upgrade", help, p.Processes.Upgrade == envoyproc.UpgradeStarting, "state", envoyproc.UpgradeStarting)
	out.flag("envoy_upgrade", help, p.Processes.Upgrade == envoyproc.UpgradeWaiting, "state", envoyproc.UpgradeWaiting)
	out.flag("envoy_upgrade", help, p.Processes.Error != "", "state", envoyproc.UpgradeFailed) // also during a retry
	out.flag("envoy_upgrade", help, p.Processes.Draining != nil, "state", "draining")
	if d := p.Processes.Draining; d != nil {
		out.timestamp("envoy_upgrade_deadline", "When the agent stops the old Envoy, even if it has connections.", d.Deadline)
	}
}

// writeCredentials omits the names of the credentials, because these metrics do not require the token.
func (p *Proxy) writeCredentials(out output) {
	count := map[string]float64{}
	for _, c := range p.Credentials {
		switch {
		case c.Version == 0:
			count["missing"]++
		case c.Problem != "":
			count["outdated"]++
		default:
			count["current"]++
		}
	}
	for _, state := range []string{"current", "outdated", "missing"} {
		out.gauge("credentials", `The credentials that the proxy needs, whose values are "current", "missing" or "outdated".`, count[state], "state", state)
	}
}

// writeLeases names no service or user, because these metrics do not require the token.
func (p *Proxy) writeLeases(out output) {
	for _, kind := range leasecall.Kinds() {
		out.gauge("leases", "The open streams that the agent can end.", float64(p.Leases.Open[kind]), "kind", kind)
	}
	out.gauge("leases_unverified", "The open streams that no connected server has evaluated.", float64(p.Leases.Unverified))
	for _, cause := range leasecall.Causes() {
		out.counter("leases_ended_total", "Open streams that the agent ended because they lost their authorization.", p.Leases.Ended[cause], "cause", cause)
	}
}
