package why

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/trustfiles"
	"github.com/ztmesh/ztmesh/xds"
)

// terminatesTLS reports whether the spec makes the caller's proxy terminate the TLS of the call.
func (w *trace) terminatesTLS() bool {
	d := w.target.dial()
	if d.Protocol != policy.TLS || d.Host == "" {
		return false
	}
	service, found := w.Index.ExternalDialed(w.caller, d)
	return found && w.Index.TerminatesTLS(w.caller, service)
}

// terminationReadings returns the readings that checkTermination needs from the callers.
func (w *trace) terminationReadings() []string {
	if !w.target.terminated {
		return nil
	}
	return []string{xds.TrustReading, w.handshakeReading()}
}

func (w *trace) handshakeReading() string {
	return xds.FailureQuery{Service: xds.HandshakeFailures, Host: w.target.host, Port: w.target.port}.Reading()
}

// checkTermination checks the TLS handshake between the application and its own proxy.
func (w *trace) checkTermination() {
	if !w.target.terminated || !w.allowed {
		return
	}
	var doubt, hint string
	w.checkEach("caller", w.caller, w.callers, func(i *Instance) fault {
		f, certain := w.handshakeFault(i)
		if f.found() && !certain {
			doubt, hint, f = f.of(i), f.hint, fault{}
		}
		return cmp.Or(w.terminationFault(i), w.bundleFault(i), f)
	}, func(int) {
		if doubt != "" {
			w.add("caller", unknown, hint, "%s", doubt)
		}
	})
}

// terminationFault returns a fault if an instance cannot terminate TLS, and does not pass the connection through either.
func (w *trace) terminationFault(i *Instance) fault {
	connection := policy.Request{CallerID: w.config.ID, Service: w.service, TCP: true, Time: w.Now}
	if !i.Connected || i.TerminatesTls || w.Index.Decide(connection).Allowed {
		return fault{}
	}
	if i.Pod != "" {
		return faultf(codeNoTermination, "recreate the pod", "cannot terminate TLS, because its pod was created before the Workload set instanceCA or has an old sidecar")
	}
	return faultf(codeNoTermination, "run the proxy with a current ztagent", "cannot terminate TLS, because it has no agent or an old one")
}

// bundleFault returns a fault if an instance's agent cannot write the trust bundles.
func (w *trace) bundleFault(i *Instance) fault {
	for _, h := range w.clusterOf(i, xds.TrustReading).GetHosts() {
		if h.Refused != "" {
			return faultf(codeTrustBundles, "correct the problem on "+i.Address, "has missing or outdated trust bundles: %s", h.Refused)
		}
	}
	return fault{}
}

// handshakeFault returns a fault if the application's latest handshake for the host has failed. The fault is not
// certain if the client has merely closed the connection, because a client that probes a server does that too.
func (w *trace) handshakeFault(i *Instance) (_ fault, certain bool) {
	f := w.clusterOf(i, w.handshakeReading()).GetFailure()
	if f == nil {
		return fault{}, false
	}
	age := max(0, w.readings[i.Instance].GetNow().AsTime().Sub(f.Last.AsTime())).Round(time.Second)
	when := fmt.Sprintf("%s, most recently %s ago", phrase.Count(int(f.Count), "failure", "failures"), age)
	dir := "<trust-dir>"
	for _, h := range w.clusterOf(i, xds.TrustReading).GetHosts() {
		dir = h.Address
	}
	hint := fmt.Sprintf("make the client trust %s (for Java, %s) and restart the application; if the client pins its server's certificate, "+
		"remove %s from terminateTLS; then repeat the call", dir+"/"+trustfiles.Bundle, trustfiles.JavaStore, w.service)
	has := func(text string) bool { return strings.Contains(f.Detail, text) }
	switch {
	case has("ALERT_UNKNOWN_CA"), has("ALERT_BAD_CERTIFICATE"), has("ALERT_CERTIFICATE_UNKNOWN"):
		return faultf(codeUntrustedCA, hint, "cannot terminate TLS for %s, because the client does not trust the instance CA (%s)", w.target.host, when), true
	case has("UNSUPPORTED_PROTOCOL"), has("NO_SHARED"):
		return faultf(codeNoTermination, "enable TLS 1.2 or later and ECDSA certificates in the client; then repeat the call",
			"cannot terminate TLS for %s, because the client offers none of its TLS versions and ciphers (%s)", w.target.host, when), true
	}
	return faultf(codeUntrustedCA, "if the call fails, "+hint, "saw the client close its TLS connection to %s without a request; "+
		"the client may only have tested the connection, or may not trust the instance CA (most recently %s ago)", w.target.host, age), false
}
