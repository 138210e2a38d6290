package api

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"math"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/internal/warnings"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// stateSampler returns a collector that derives metrics from this server's state. The collector has no series while
// the server has no usable state, because a value of zero would be wrong.
func (s *Server) stateSampler(sample func(*state.State, *view.View) []prometheus.Metric, descs ...*prometheus.Desc) prometheus.Collector {
	return &sampler{descs: descs, sample: func() []prometheus.Metric {
		st := s.cfg.Log.State()
		if !st.Initialized() {
			return nil
		}
		v, err := s.cfg.Views.At(st)
		if err != nil {
			return nil // zt_controlplane_stuck reports this error
		}
		return sample(st, v)
	}}
}

// WarningMetrics returns a collector for the number of status warnings. Its series name no namespace.
func (s *Server) WarningMetrics() prometheus.Collector {
	desc := prometheus.NewDesc("zt_api_status_warnings", `Number of warnings that "ztctl status" shows, by code.`, []string{"code"}, nil)
	return s.stateSampler(func(st *state.State, v *view.View) (out []prometheus.Metric) {
		counts := map[string]float64{}
		for _, code := range warnings.Codes() {
			counts[code] = 0
		}
		snapshot := s.snapshot(st, v)
		snapshot.Proxies = s.proxies(st, v)
		for _, w := range warnings.List(snapshot, func(...string) bool { return true }, nil) {
			counts[w.Code]++
		}
		for code, n := range counts {
			out = append(out, prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, n, code))
		}
		return out
	}, desc)
}

// ExpiryMetrics returns a collector for the next expiration of access that is in use. Its series name no namespace.
func (s *Server) ExpiryMetrics() prometheus.Collector {
	desc := prometheus.NewDesc("zt_api_access_expiry_timestamp_seconds",
		"Earliest expiration time of the grants or Exceptions that are in use or have an idle caller, and expire within a week, by kind. +Inf if there are none.", []string{"kind"}, nil)
	return s.stateSampler(func(st *state.State, v *view.View) (out []prometheus.Metric) {
		earliest := map[string]float64{spec.KindGrant: math.Inf(1), spec.KindException: math.Inf(1)}
		for _, a := range s.snapshot(st, v).ExpiringAccess() {
			earliest[a.GetKind()] = min(earliest[a.GetKind()], float64(a.Until.Unix()))
		}
		for kind, at := range earliest {
			out = append(out, prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, at, kind))
		}
		return out
	}, desc)
}

// ServiceMetrics returns a collector for the number of instances of each service in the whole mesh. Its series name
// the services of all namespaces, so they must be served only to authenticated clients.
func (s *Server) ServiceMetrics() prometheus.Collector {
	desc := prometheus.NewDesc("zt_api_service_instances",
		`Number of a service's instances in the whole mesh, by state. "registered": enrolled. "connected": also connected to a server. `+
			`"ready": also included in load balancing. The label "grouped" is true for a workload that is a member of a Service.`,
		[]string{"service", "service_namespace", "grouped", "state"}, nil)
	return s.stateSampler(func(st *state.State, v *view.View) (out []prometheus.Metric) {
		counts := s.countInstances(st)
		add := func(service spec.Ref, workloads []spec.Ref, grouped bool) {
			for _, stage := range []string{instanceRegistered, instanceConnected, instanceReady} {
				var n float64
				for _, w := range workloads {
					n += counts[[2]string{w.String(), stage}]
				}
				out = append(out, prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, n,
					service.String(), service.Namespace, strconv.FormatBool(grouped), stage))
			}
		}
		ix, seen := v.Index, map[spec.Ref]bool{}
		ix.Workloads(func(w *policy.Workload) bool {
			if len(w.Ports) > 0 {
				seen[w.Ref] = true // a duplicate series would fail the whole scrape
				add(w.Ref, []spec.Ref{w.Ref}, len(ix.ServicesOf(w.Ref)) > 0)
			}
			return true
		})
		ix.Services(func(service spec.Ref) bool {
			if _, external := ix.External(service); !external && !seen[service] {
				add(service, ix.Resolve(service), false)
			}
			return true
		})
		return out
	}, desc)
}

// The values of the label "state" of zt_api_service_instances.
const (
	instanceRegistered = "registered"
	instanceConnected  = "connected"
	instanceReady      = "ready"
)

// countInstances returns the number of instances by workload and state.
func (s *Server) countInstances(st *state.State) map[[2]string]float64 {
	counts := map[[2]string]float64{}
	for i := range st.Instances() {
		counts[[2]string{i.Workload, instanceRegistered}]++
		if h, _ := s.cfg.Proxies.Status(i.Id); h.GetProxy().GetConnected() {
			counts[[2]string{i.Workload, instanceConnected}]++
			if state.Serving(i) {
				counts[[2]string{i.Workload, instanceReady}]++
			}
		}
	}
	return counts
}

// CertificateMetrics returns a collector for the certificates of the instances that are connected to this server. Its
// series name the workloads of all namespaces, so they must be served only to authenticated clients. The
// "presented" function returns the certificates of this server's open connections.
func (s *Server) CertificateMetrics(presented func() []*x509.Certificate) prometheus.Collector {
	labels := []string{"workload", "certificate"}
	expiry := prometheus.NewDesc("zt_api_certificate_expiry_timestamp_seconds",
		"Earliest expiration time of a certificate among the instances of a workload that are connected to this server.", labels, nil)
	// The server evaluates the certificates itself, because a short-lived certificate may already have been replaced
	// when Prometheus compares a sample with its own clock.
	expiring := prometheus.NewDesc("zt_api_expiring_certificates",
		"Number of a workload's instances that are connected to this server and whose certificate has less than a quarter of its lifetime left.", labels, nil)
	return s.stateSampler(func(st *state.State, _ *view.View) (out []prometheus.Metric) {
		for key, c := range s.summarizeCertificates(st, presented()) {
			out = append(out,
				prometheus.MustNewConstMetric(expiry, prometheus.GaugeValue, float64(c.earliest.Unix()), key[:]...),
				prometheus.MustNewConstMetric(expiring, prometheus.GaugeValue, c.expiring, key[:]...))
		}
		return out
	}, expiry, expiring)
}

// certificateSummary describes one kind of certificate across the instances of a workload.
type certificateSummary struct {
	earliest time.Time
	expiring float64
}

// summarizeCertificates queries this server's agents, and returns a summary for each workload and kind of certificate.
func (s *Server) summarizeCertificates(st *state.State, presented []*x509.Certificate) map[[2]string]certificateSummary {
	out, now := map[[2]string]certificateSummary{}, s.cfg.Now()
	add := func(workload, certificate string, end time.Time, notice time.Duration) {
		key := [2]string{workload, certificate}
		c, ok := out[key]
		if !ok || end.Before(c.earliest) {
			c.earliest = end
		}
		if end.Sub(now) < notice {
			c.expiring++
		}
		out[key] = c
	}
	for id, l := range s.cfg.Proxies.LocalLifetimes(context.Background()).GetLifetimes() {
		i, ok := st.Instance(id)
		if !ok {
			continue
		}
		if l.SvidNotAfter != nil && l.SvidRenewal != nil {
			end := l.SvidNotAfter.AsTime()
			add(i.Workload, "workload", end, end.Sub(l.SvidRenewal.AsTime())/2) // renewal is due halfway through the lifetime
		}
		if l.NodeNotAfter != nil && i.Agent {
			add(i.Workload, "instance", l.NodeNotAfter.AsTime(), nodeLife/4)
		}
	}
	// A proxy without an agent reports nothing, so its instance certificate is known only from its connection. A
	// connection outlives a renewal, but each renewal uses a new key. A certificate with another key has been replaced.
	ends := map[string]time.Time{}
	for _, c := range presented {
		key := sha256.Sum256(c.RawSubjectPublicKeyInfo)
		ends[string(key[:])] = c.NotAfter
	}
	for i := range st.Instances() {
		if end, ok := ends[string(i.RenewedKeyHash)]; ok && !i.Agent {
			add(i.Workload, "instance", end, nodeLife/4)
		}
	}
	return out
}

const (
	// A sample is reused for samplePauseFactor times as long as it took to compute, but at most for maxSamplePause.
	// The metrics of a small mesh are therefore always current, and frequent scrapes cannot overload a large mesh.
	samplePauseFactor = 100
	maxSamplePause    = 30 * time.Second
	// maxSampleWait is how long a scrape waits for a new sample before it uses the previous sample. A scrape that
	// timed out would look like a server failure.
	maxSampleWait = 3 * time.Second
)

// sampler is a collector for metrics whose cost grows with the size of the mesh. Each sample replaces the previous
// sample, so a series disappears together with its subject.
type sampler struct {
	descs  []*prometheus.Desc
	sample func() []prometheus.Metric

	mu      sync.Mutex // guards the fields below
	metrics []prometheus.Metric
	expires time.Time
	running chan struct{} // closed when the sample that is being computed is complete; nil if there is none
}

// Describe implements prometheus.Collector.
func (s *sampler) Describe(out chan<- *prometheus.Desc) {
	for _, d := range s.descs {
		out <- d
	}
}

// Collect implements prometheus.Collector.
func (s *sampler) Collect(out chan<- prometheus.Metric) {
	if done := s.refresh(); done != nil {
		select {
		case <-done:
		case <-time.After(maxSampleWait):
		}
	}
	s.mu.Lock()
	metrics := s.metrics
	s.mu.Unlock()
	for _, m := range metrics {
		out <- m
	}
}

// refresh starts to compute a sample if one is due. It returns a channel that is closed when the sample is complete,
// or nil if the previous sample is recent enough.
func (s *sampler) refresh() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.running == nil && !time.Now().Before(s.expires) {
		s.running = make(chan struct{})
		go func() {
			start := time.Now() // the wait for a CPU is not part of the sample's cost
			metrics := s.sample()
			s.mu.Lock()
			defer s.mu.Unlock()
			close(s.running)
			s.metrics, s.running = metrics, nil
			s.expires = time.Now().Add(min(samplePauseFactor*time.Since(start), maxSamplePause))
		}()
	}
	return s.running
}
