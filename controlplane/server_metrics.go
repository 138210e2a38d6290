package controlplane

import (
	"crypto/x509"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/internal/version"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// withMesh returns a registerer that adds the label "mesh" to each metric. The alert rules group by this label, so
// that they can tell several meshes apart regardless of the Prometheus configuration.
func (s *Server) withMesh(r prometheus.Registerer) prometheus.Registerer {
	return prometheus.WrapRegistererWith(prometheus.Labels{"mesh": s.self.TrustDomain}, r)
}

// registerHealthMetrics registers the metrics that describe this server and its view of the cluster. They are served
// without authentication, so they must not name a namespace, a workload or a service.
func (s *Server) registerHealthMetrics(p *parts) {
	r := s.withMesh(s.metrics)
	r.MustRegister(
		gauge("zt_controlplane_info", "Always 1. The labels identify the server, its version and its mesh.",
			prometheus.Labels{"server": s.self.ID, "version": version.Of(Version)}, func() float64 { return 1 }),
		gauge("zt_controlplane_has_leader", "1 while this server is the leader or follows a leader, otherwise 0.", nil, func() float64 {
			leader, _ := p.raft.Leader()
			return oneIf(leader != "")
		}),
		gauge("zt_controlplane_traffic_metrics_enabled", "1 if this server has a traffic metrics port, otherwise 0.",
			prometheus.Labels{"server": s.self.ID}, func() float64 { return oneIf(s.cfg.TrafficMetrics.Listen != "") }),
		p.api.WarningMetrics(), p.api.ExpiryMetrics(),
	)
	for _, role := range []string{roleVoter, roleReplica, roleJoining} {
		count := func(onlyUnreachable bool) func() float64 {
			return func() (n float64) {
				for _, m := range p.cluster.Members() {
					n += oneIf(roleOf(m) == role && (!onlyUnreachable || !m.Reachable))
				}
				return n
			}
		}
		labels := prometheus.Labels{"role": role}
		r.MustRegister(
			gauge("zt_controlplane_servers", "Number of servers in the cluster, by role.", labels, count(false)),
			gauge("zt_controlplane_unreachable_servers", "Number of servers that this server cannot reach, by role.", labels, count(true)),
		)
	}
	for name, current := range map[string]func() *x509.Certificate{
		"intermediate": func() *x509.Certificate { return s.self.Authority.Intermediate().Leaf() },
		"server":       func() *x509.Certificate { return s.self.Current.Get().Leaf() },
	} {
		labels := prometheus.Labels{"certificate": name}
		r.MustRegister(
			timestamp("zt_controlplane_certificate_expiry_timestamp_seconds", "Expiration time of this server's certificate.",
				labels, func() time.Time { return current().NotAfter }),
			timestamp("zt_controlplane_certificate_issued_timestamp_seconds", "Start of the validity period of this server's certificate.",
				labels, func() time.Time { return current().NotBefore }),
		)
	}
}

// registerPrivateMetrics registers the metrics that the traffic metrics port serves in addition to the traffic.
func (s *Server) registerPrivateMetrics(p *parts) {
	s.withMesh(s.privateMetrics).MustRegister(
		gauge("zt_traffic_info", "Always 1. The series shows that Prometheus scrapes this server's traffic metrics port.",
			prometheus.Labels{"server": s.self.ID}, func() float64 { return 1 }),
		p.api.ServiceMetrics(), p.api.CertificateMetrics(s.connections.PeerCertificates), p.api.GatewayCertificateMetrics(),
	)
}

// The values of the label "role".
const (
	roleVoter   = "voter"
	roleReplica = "replica"
	roleJoining = "joining" // waiting for promotion to a voter
)

func roleOf(m *ztv1.Member) string {
	switch {
	case m.Voter:
		return roleVoter
	case m.Replica:
		return roleReplica
	}
	return roleJoining
}

// gauge returns a gauge that is computed for each scrape, so that it never has a placeholder or an outdated value.
func gauge(name, help string, labels prometheus.Labels, value func() float64) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help, ConstLabels: labels}, value)
}

// timestamp is like gauge, but reports a time in seconds since the Unix epoch.
func timestamp(name, help string, labels prometheus.Labels, value func() time.Time) prometheus.Collector {
	return gauge(name, help, labels, func() float64 { return float64(value().Unix()) })
}

func oneIf(condition bool) float64 {
	if condition {
		return 1
	}
	return 0
}
