package why

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/manual"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The codes of the status warnings about a route's backend that has no ready instance.
const (
	// WarnBackendEmpty means that the route could send the requests to ready instances instead.
	WarnBackendEmpty = "backend-empty"
	// WarnBackendDown means that the route has no alternative. The checks of instances and links report the cause.
	WarnBackendDown = "backend-down"
)

// failingWarnings lists the codes of the status warnings that mean that calls are failing now.
var failingWarnings = []string{
	"certificate-expired", "certificate-missing", "credential-expired", "credential-missing", "gateway-down", "gateway-unusable", "instance-conflict",
	"login-failing", "socket-load-balancing", WarnBackendEmpty,
}

// StatusProblems returns the problems in a status, apart from those of its proxies.
func StatusProblems(st *ztv1.GetStatusResponse) (out []*ztv1.Diagnosis) {
	add := func(severity, code, subject, message, hint string) {
		out = append(out, &ztv1.Diagnosis{Code: code, Severity: severity, Subject: subject, Message: message, Hint: hint})
	}
	out = serverProblems(st.Servers)
	for _, w := range st.Warnings {
		if slices.Contains(failingWarnings, w.Code) {
			add(SeverityError, w.Code, w.Subject, w.Message, w.Hint)
		} else if w.Code != WarnBackendDown {
			add(SeverityWarning, w.Code, w.Subject, w.Message, w.Hint)
		}
	}
	for _, h := range st.Unresolved {
		add(SeverityError, codeUnresolved, h.Host, fmt.Sprintf("the host %s of %s has no usable address: %s", h.Host, strings.Join(h.NamedBy, ", "), h.Reason), h.Hint)
	}
	for _, p := range st.Spire.GetProblems() {
		add(SeverityWarning, codeSPIRE, p.Workload, "SPIRE does not match the spec: "+p.Reason, p.Hint)
	}
	for _, b := range st.Bundles {
		if b.Error != "" {
			add(SeverityWarning, codeBundleFetch, b.TrustDomain, fmt.Sprintf("the bundle of %s cannot be fetched: %s", b.TrustDomain, b.Error), b.Hint)
		}
	}
	for _, k := range st.Kubernetes {
		if !k.Connected {
			add(SeverityError, codeKubernetes, k.Cluster, "the servers are not connected to the Kubernetes cluster "+k.Cluster,
				"check the leader's log, and that it can reach the cluster's API server")
		}
		for _, p := range k.Problems { // each includes its fix
			add(SeverityWarning, codeKubernetes, k.Cluster, fmt.Sprintf("Kubernetes cluster %s: %s", k.Cluster, p), "")
		}
	}
	return out
}

func serverProblems(servers []*ztv1.Member) (out []*ztv1.Diagnosis) {
	add := func(code, subject, hint, format string, args ...any) {
		out = append(out, &ztv1.Diagnosis{Code: code, Severity: SeverityError, Subject: subject, Message: fmt.Sprintf(format, args...), Hint: hint})
	}
	if !slices.ContainsFunc(servers, func(m *ztv1.Member) bool { return m.Leader && m.Reachable }) {
		add(codeNoLeader, "", "start a majority of the servers; if they are lost, see "+manual.URL("docs/operations/recovery.md"),
			"the cluster has no leader, so it rejects all changes, including Blocks")
	}
	for _, m := range servers {
		name := fmt.Sprintf("server %s (%s)", m.Id, m.AdminAddress)
		if !m.Reachable {
			add(codeServerUnreachable, m.Id, fmt.Sprintf(`start ztd there, and check that %s is reachable; if the server is gone, run "ztctl members remove %s"`, m.ClusterAddress, m.Id),
				"%s is not reachable", name)
			continue
		}
		if m.DiskFull {
			add(codeServerDiskFull, m.Id, "free some space on that server", "the disk of %s is nearly full, so changes are rejected while it is the leader", name)
		}
		if m.Differs {
			add(codeServerDiverged, m.Id, "see that server's log for the next steps", "the state of %s differs from the other servers' state", name)
		}
		if skew := m.ClockSkew.AsDuration().Round(time.Second); skew.Abs() > maxSkew {
			add(codeClockSkew, m.Id, synchronizeClocks, "the clock of %s is %s %s the responding server's clock", name, skew.Abs(), aheadOrBehind(skew))
		}
	}
	return out
}
