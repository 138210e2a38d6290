package why

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// failureReadings returns the names of the readings with the failed connections that affect the call to an external
// service. The failures of the forward proxy come first, because the call's own connection then shows no cause.
func (w *trace) failureReadings() []string {
	q := xds.FailureQuery{Service: w.service.String(), Requests: !w.isTCP(w.path)}
	if d := w.target.dial(); w.target.service == "" && w.external.Covers(d) {
		if q.Host = d.Server(); w.external.HasPort(d.Port) {
			q.Port = uint16(d.Port)
		}
	}
	if w.config.ForwardProxy == nil {
		return []string{q.Reading()}
	}
	return []string{xds.FailureQuery{Service: xds.ForwardProxyFailures, Host: q.Host, Port: q.Port}.Reading(), q.Reading()}
}

// connectFailure describes the latest failure of an instance's proxy to connect to the external service, and the fix.
// It returns no fault if the latest attempt succeeded.
func (w *trace) connectFailure(i *Instance) fault {
	readings := w.failureReadings()
	for n, name := range readings {
		if problem, hint := w.describeFailure(i, w.clusterOf(i, name).GetFailure(), n < len(readings)-1); problem != "" {
			return fault{code: codeExternalUnreachable, problem: problem, hint: hint}
		}
	}
	return fault{}
}

// describeFailure is connectFailure for one reading, which may be nil. The last parameter tells whether the reading is
// about the forward proxy.
func (w *trace) describeFailure(i *Instance, f *ztv1.ConnectFailure, ofTunnel bool) (problem, hint string) {
	o := xds.ParseDialed(f.GetServer())
	d := policy.Dial{Host: o.Host, Address: o.Address, Port: cmp.Or(uint32(o.Port), w.rangePort(), w.external.Port)}
	if f == nil || !w.external.Covers(d) || !w.external.HasPort(d.Port) { // the Service may have changed since the failure
		return "", ""
	}
	if f.Detail == xds.FailureNoData && w.external.ServerFirst {
		return "", ""
	}
	cause, hint := w.causeOf(i, strings.ReplaceAll(f.Detail, "_", " "), d)
	if ofTunnel {
		cause, hint = w.tunnelCause(f.Detail, d)
	}
	age := max(0, w.readings[i.Instance].GetNow().AsTime().Sub(f.Last.AsTime())).Round(time.Second)
	server := d.String()
	if o.Port == 0 && w.rangePort() == 0 && (len(w.external.Ports) > 1 || w.external.PortRanges != nil) {
		server = "a port of " + d.Server() // all ports of a wildcard or an address share one Envoy cluster
	}
	return fmt.Sprintf("cannot connect to %s: %s (%s, most recently %s ago)", server, cause, phrase.Count(int(f.Count), "failure", "failures"), age),
		hint + "; then repeat the call"
}

// causeOf interprets Envoy's description of a failed connection.
func (w *trace) causeOf(from *Instance, detail string, d policy.Dial) (cause, hint string) {
	has := func(texts ...string) bool {
		return slices.ContainsFunc(texts, func(t string) bool { return strings.Contains(strings.ToLower(detail), t) })
	}
	addsTLS := !w.external.Plaintext && (!w.external.Passthrough || !w.isTCP(w.path))
	firewall := fmt.Sprintf("check the port in Service %s, and that firewalls allow connections from %s", w.service, from.Address)
	switch flags, _, _ := strings.Cut(detail, " "); {
	case detail == xds.FailureNoData:
		settings := `"serverFirst: true"`
		if w.external.Protocol != policy.TCP {
			settings = `"protocol: tcp" and ` + settings
		}
		return "the proxy waits for the application's first five bytes, which the application has not sent",
			fmt.Sprintf("if the server sends data first, or if the application's first message is shorter, set %s in Service %s", settings, w.service)
	case has("tls error"):
		return w.handshakeCause(detail, has, d)
	case has("connection refused"):
		return "the connection was refused", "check that the server is running; " + firewall
	case has("no route to host", "unreachable"):
		return "the network has no route to the server", firewall
	case strings.Contains(flags, "DF"), strings.Contains(flags, "UH"):
		return "the name has no address that the proxy may use", "check the name's DNS records; a reserved address needs an Exception with \"finding: reserved-address\" " +
			"in the namespace whose machine connects"
	case has("timeout", "timed out") && addsTLS:
		return "the connection or its TLS handshake timed out", firewall + "; " + w.noTLSHint()
	case has("timeout", "timed out"):
		return "the connection timed out", firewall
	case addsTLS:
		return "the TLS handshake failed, because the server closed the connection without a response", w.noTLSHint()
	}
	return "the connection failed (" + detail + ")", firewall
}

// tunnelCause interprets Envoy's description of a tunnel that the forward proxy did not open.
func (w *trace) tunnelCause(detail string, d policy.Dial) (cause, hint string) {
	proxy := "the forward proxy " + w.config.ForwardProxy.Host
	switch _, status, responded := strings.Cut(detail, "tunnel_response:"); {
	case !responded:
		return fmt.Sprintf("%s is not reachable (%s)", proxy, strings.TrimSpace(detail)), "check forwardProxy in the Mesh, and that firewalls allow connections to the forward proxy"
	case strings.HasPrefix(status, "407"):
		return proxy + " requires authentication (status 407)", "check forwardProxy.credential in the Mesh and the value of that Credential"
	default:
		return fmt.Sprintf("%s refused the tunnel with status %.3s", proxy, status),
			fmt.Sprintf("ask the forward proxy's operators to allow CONNECT to %s, or add the host to forwardProxy.noProxy in the Mesh", d)
	}
}

// handshakeCause interprets an error from Envoy's TLS library. The "has" function reports whether the error contains any
// of the given lowercase texts.
func (w *trace) handshakeCause(detail string, has func(...string) bool, d policy.Dial) (cause, hint string) {
	const failed = "the TLS handshake failed, because "
	switch {
	case has("san matcher"):
		cause = failed + "the server's certificate is not valid for the name " + d.Server()
		if _, rest, listed := strings.Cut(detail, "SANs are ["); listed {
			names, _, _ := strings.Cut(rest, "]")
			cause += " but for " + cmp.Or(phrase.Truncate(names, 200, "..."), "no name")
		}
		return cause, fmt.Sprintf("list a name from the certificate in Service %s, or ask the server's operator for a certificate with this name", w.service)
	case has("certificate has expired"):
		return failed + "the server's certificate or one of its issuers has expired", "ask the server's operator to renew the certificate"
	case has("not yet valid"):
		return failed + "the server's certificate is not valid yet", "check the clocks of the caller and the server"
	case has("self signed", "self-signed", "issuer certificate", "first certificate", "signature failure"):
		return failed + "the server's certificate is from an unknown CA",
			fmt.Sprintf("set tls.ca in Service %s to the certificate of the server's CA, and check that the server sends its intermediate certificates", w.service)
	case has("certificate verify failed"):
		return failed + "the server's certificate is invalid (" + detail + ")", "inspect the certificate with \"openssl s_client -connect " + d.String() + "\""
	case has("wrong version number", "packet length too long", "record too large"):
		return failed + "the server did not respond with TLS", w.noTLSHint()
	case has("protocol version", "unsupported protocol", "alert handshake failure", "insufficient security"):
		return failed + "the server accepts none of the proxy's TLS versions and ciphers, or requires a client certificate",
			fmt.Sprintf("enable TLS 1.2 or later on the server, or set tls.passthrough in Service %s so that the application uses TLS itself", w.service)
	case has("no application protocol"):
		return failed + "the server does not support the protocol " + w.external.Protocol, "correct the protocol in Service " + w.service.String()
	}
	return "the TLS handshake failed (" + detail + ")", "test the server with \"openssl s_client -connect " + d.String() + "\""
}

// noTLSHint explains how to reach a server that does not start with a TLS handshake.
func (w *trace) noTLSHint() string {
	plaintext := "if the server has no TLS on this port, correct the port, or set tls.disabled and add an Exception with \"finding: plaintext-egress\""
	if w.external.Protocol != policy.TCP {
		return plaintext
	}
	return fmt.Sprintf("if the protocol starts TLS late, as PostgreSQL and MySQL do, set tls.passthrough in Service %s and enable TLS in the application; %s", w.service, plaintext)
}

// hasOwnEndpoints reports whether the caller's proxy has one cluster with known endpoints for each host of the external
// service.
func (w *trace) hasOwnEndpoints() bool {
	e := w.external
	return len(e.Ports) == 1 && e.PortRanges == nil && len(e.Hosts) > 0 && w.config.ForwardProxy == nil &&
		!slices.ContainsFunc(e.Hosts, func(h string) bool { return strings.HasPrefix(h, "*") })
}

// whyNoFailures returns the reason why an instance cannot report failed connections to the external service, or "".
func (w *trace) whyNoFailures(i *Instance) string {
	if w.external == nil || w.external.Via.Name != "" || i.isCurrent() {
		return ""
	}
	return "its agent is too old to report failed connections and TLS handshakes"
}
