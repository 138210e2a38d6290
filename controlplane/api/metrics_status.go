package api

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// warningCodes lists the codes of all status warnings, so that each code has a series before its first warning.
var warningCodes = []string{
	warnRootExpires, warnRootPrepared, warnOldRootExpires, warnBundleExpires, warnUnusableBundle, warnUnusableCA, warnUnusableKeys, warnStreamsUnverified,
	warnCertificateMissing, warnCertificateExpired, warnCertificateExpiring, warnCertificateRenewal,
	"quota", "virtual-range", "instance-conflict", warnCredentialMissing, warnRoutingByName, warnOldAgents, warnGatewayUnusable, warnGatewayDown,
	warnNoConsent,
	logins.WarnUnchecked, logins.WarnFailing, logins.WarnRefused, warnGrantExpires, warnExceptionExpires, warnSocketLoadBalancing,
}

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
		for _, code := range warningCodes {
			counts[code] = 0
		}
		for _, w := range s.warnings(st, v, s.proxies(st, v), s.publicCertificates(st, v.Index)) {
			counts[w.Code]++
		}
		for code, n := range counts {
			out = append(out, prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, n, code))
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
