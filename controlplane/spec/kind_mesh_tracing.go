package spec

import (
	"fmt"
	"math"
	"net/netip"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The values of accessLog.
const (
	AccessLogAll    = "all"
	AccessLogErrors = "errors"
	AccessLogOff    = "off"
)

// The values of tracing.protocol.
const (
	OTLPGRPC = "grpc"
	OTLPHTTP = "http"
)

const (
	// DefaultTracePercent is the default of tracing.samplePercent.
	DefaultTracePercent = 1
	// minTracePercent is the smallest rate other than 0 at which Envoy can sample.
	minTracePercent = 0.01

	// The defaults of the OTLP specification.
	otlpGRPCPort = 4317
	otlpHTTPPort = 4318
	otlpHTTPPath = "/v1/traces"
)

// Collector is the endpoint that receives spans, with all defaults filled in.
type Collector struct {
	Host     string // a DNS name or an IP address
	Port     uint32 // 0 if only PortName selects the port
	TLS      bool
	Protocol string // OTLPGRPC or OTLPHTTP
	Path     string // empty for gRPC

	// Service is set if Host is a name below ".mesh". PortName is set if that name also includes a port.
	Service  Ref
	PortName string
}

// ParseCollector returns the collector of a Mesh's tracing settings.
func ParseCollector(t *ztv1.Tracing) (Collector, error) {
	u, err := parseURLWith(t.GetCollector(), func(host string) bool { return isExternalHost(host) || isMeshHost(host) })
	if err != nil {
		return Collector{}, err
	}
	if u.RawQuery != "" || u.ForceQuery {
		return Collector{}, fmt.Errorf("the URL of collector %s must not contain a query", quote(u.Host))
	}
	port, _ := strconv.ParseUint(u.Port(), 10, 16) // 0 if the URL has no port
	c := Collector{Host: u.Hostname(), Port: uint32(port), TLS: u.Scheme == "https", Protocol: t.GetProtocol()}
	if path := u.EscapedPath(); path != "/" {
		c.Path = path
	}
	if c.Protocol == "" {
		c.Protocol = OTLPGRPC
		if c.Path != "" || c.Port == otlpHTTPPort {
			c.Protocol = OTLPHTTP
		}
	}
	if c.Protocol == OTLPHTTP && c.Path == "" {
		c.Path = otlpHTTPPath
	}
	if isMeshHost(c.Host) {
		labels := strings.Split(strings.TrimSuffix(c.Host, HostSuffix), ".")
		if len(labels) == 3 {
			c.PortName, labels = labels[0], labels[1:]
		}
		c.Service = Ref{Namespace: labels[1], Name: labels[0]}
	}
	if c.Port == 0 {
		c.Port = c.defaultPort()
	}
	return c, nil
}

// isMeshHost reports whether s has the form name.namespace.mesh or port.name.namespace.mesh.
func isMeshHost(s string) bool {
	dots := strings.Count(s, ".")
	return names.Host(s) && strings.HasSuffix(s, HostSuffix) && (dots == 2 || dots == 3)
}

func (c Collector) defaultPort() uint32 {
	switch {
	case c.PortName != "":
		return 0
	case c.InMesh() && c.Protocol == OTLPHTTP:
		return otlpHTTPPort
	case c.InMesh():
		return otlpGRPCPort
	case c.TLS:
		return 443
	}
	return 80
}

// InMesh reports whether the collector's host is the name of a mesh service.
func (c Collector) InMesh() bool { return c.Service != Ref{} }

// Selects reports whether the collector's URL refers to a port of its mesh service.
func (c Collector) Selects(name string, number uint32) bool {
	return (c.PortName == "" || c.PortName == name) && (c.Port == 0 || c.Port == number)
}

// KubernetesService splits a host of the form name.namespace.svc or name.namespace.svc.domain. The name is empty
// for any other host. It is also empty for an https URL, because the collector's own certificate must then be
// verified, even if the collector has a sidecar.
//
// The form name.namespace is not accepted, because a namespace named "com" could then receive the spans for
// "example.com".
func (c Collector) KubernetesService() (name, namespace, domain string) {
	labels := append(strings.SplitN(c.Host, ".", 4), "")
	if c.TLS || c.InMesh() || len(labels) < 4 || labels[2] != "svc" {
		return "", "", ""
	}
	return labels[0], labels[1], labels[3]
}

// Loopback reports whether each proxy sends its spans to its own host.
func (c Collector) Loopback() bool {
	addr, err := netip.ParseAddr(c.Host)
	return isLocalName(c.Host) || err == nil && addr.IsLoopback()
}

// TracePercent returns the percentage of new traces to sample, rounded to the precision that proxies support.
func TracePercent(t *ztv1.Tracing) float64 {
	if t == nil || t.SamplePercent == nil {
		return DefaultTracePercent
	}
	return math.Round(t.GetSamplePercent()*100) / 100
}

func (r *documentChecker) checkTracing(t *ztv1.Tracing) {
	if t == nil {
		return
	}
	const path = "spec.tracing"
	if p := t.GetSamplePercent(); p > 0 && p < minTracePercent {
		r.report(codeRange, path+".samplePercent", "Use at least 0.01, or use 0 to record only the traces that applications start.",
			"samplePercent is below %v, the smallest rate that proxies support", minTracePercent)
	}
	c, err := ParseCollector(t)
	switch {
	case err != nil:
		r.report(codeURL, path+".collector", "Use a URL such as https://otel.corp.example:4317, or http://otel.monitoring.mesh:4317 for a service of the mesh.", "%v", err)
		return
	case c.InMesh() && c.TLS:
		r.report(codeURL, path+".collector", "Use http://. Proxies always use mutual TLS to reach a service of the mesh.", "%s is a service of the mesh, so its URL must not use https", c.Host)
	case c.Protocol == OTLPGRPC && c.Path != "":
		r.report(codeURL, path+".collector", "Remove the path, or set \"protocol: http\".", "the URL has the path %s, but OTLP over gRPC does not use a path", quote(c.Path))
	}
	switch {
	case t.GetCa() == "":
	case c.TLS:
		r.checkCA(path+".ca", t.GetCa())
	default:
		r.report(codeNoUse, path+".ca", "Use an https URL for the collector, or remove ca.", "ca has no effect, because the collector's URL does not use https")
	}
}

// tracingWords describes a Mesh's tracing and access log settings for its summary.
func tracingWords(m *ztv1.Mesh) []string {
	var words []string
	if c, err := ParseCollector(m.GetTracing()); err == nil {
		words = append(words, fmt.Sprintf("traces %v%% to %s", TracePercent(m.GetTracing()), c.Host))
	}
	return append(words, accessLogWords(m.GetAccessLog())...)
}

func accessLogWords(mode string) []string {
	if mode == "" {
		return nil
	}
	return []string{"access log " + mode}
}

// collectorChanged reports whether a change sends spans to another place or verifies the collector differently.
// Spans reveal the traffic of every namespace, so such a change affects whom the mesh trusts.
func collectorChanged(before, after *ztv1.Mesh) bool {
	return changedFields(before.GetTracing(), after.GetTracing(), "ca", "collector", "protocol") != nil
}
