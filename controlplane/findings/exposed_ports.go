package findings

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/sockets"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Instance is a workload instance together with the listening sockets that its agent reported.
type Instance = sockets.Instance

// ExposedPorts returns the listening sockets that other hosts may be able to reach without going through a
// proxy. The servers parameter lists the control plane addresses, which are excluded from the result.
//
// Deprecated: Use AdminService.ListExposedPorts.
func ExposedPorts(instances []Instance, servers []string) []*ztv1.ExposedPort {
	return sockets.ExposedPorts(instances, servers)
}

// hosts reports the exposed ports. All instances of a workload share one finding per port.
func (a *auditor) hosts() {
	type place struct {
		workload, port string
		number         uint16
	}
	evidence := map[place][]string{}
	for _, p := range a.Cluster.Hosts.GetPorts() {
		at, _ := netip.ParseAddrPort(p.Address)
		k := place{p.Workload, p.Port, at.Port()}
		evidence[k] = append(evidence[k], fmt.Sprintf("on host %s (instance %s), a process of Unix user %d listens on %s", p.Host, p.Instance, p.Uid, p.Address))
	}
	for k, lines := range evidence {
		d := a.workloadOnHost(k.workload)
		if d == nil {
			continue
		}
		if slices.Sort(lines); len(lines) > maxListed {
			lines = append(lines[:maxListed], fmt.Sprintf("and %d more", len(lines)-maxListed))
		}
		if k.port == "" {
			a.unservedPort(d, k.number, lines)
		} else {
			a.proxyBypass(d, k.port, k.number, lines)
		}
	}
	a.loopbackPorts()
	a.uncheckedHosts()
}

// workloadOnHost returns the document of a workload that the server has reported. If the audit does not have the
// document, workloadOnHost records a gap and returns nil.
func (a *auditor) workloadOnHost(workload string) *spec.Document {
	ref, _ := spec.ParseRef(workload, "")
	d := a.byKey[spec.Key{Kind: spec.KindWorkload, Namespace: ref.Namespace, Name: ref.Name}]
	if d == nil {
		a.gap("workload "+workload+" was added during the audit", sourceHosts)
	}
	return d
}

// portPath returns the field path of a workload's port in the audited files.
func (a *auditor) portPath(d *spec.Document, port string) string {
	if located := a.inFiles[d.Key()]; located != nil {
		if i := slices.IndexFunc(located.GetWorkload().GetServes(), func(p *ztv1.Port) bool { return p.Name == port }); i >= 0 {
			return fmt.Sprintf("spec.serves[%d]", i)
		}
	}
	return "spec.serves"
}

func (a *auditor) unservedPort(d *spec.Document, number uint16, evidence []string) {
	a.addAt(unservedPort, d, "metadata.name", Finding{
		Message:  fmt.Sprintf("the workload's host listens on port %d, but no workload declares that port", number),
		Evidence: evidence,
		Fix:      a.edit(d, "stop the listening program, or bind it to 127.0.0.1:%d and add a port with that target to the Workload's serves list", number),
	}, fmt.Sprint(number))
}

func (a *auditor) proxyBypass(d *spec.Document, port string, number uint16, evidence []string) {
	a.addAt(proxyBypass, d, a.portPath(d, port), Finding{
		Message:  fmt.Sprintf("the application behind port %s accepts direct connections from other hosts on port %d", port, number),
		Evidence: evidence,
		Fix: Fix{
			fmt.Sprintf("bind the application to loopback only, or declare port %d in serves and run the agent with intercept; then repeat the audit", number),
			"ztctl audit -n " + d.Ref().Namespace,
		},
	}, port)
}

// uncheckedHosts reports one gap for each distinct reason why hosts could not be inspected.
func (a *auditor) uncheckedHosts() {
	byReason := map[string][]string{}
	for _, u := range a.Cluster.Hosts.GetUnchecked() {
		byReason[u.Reason] = append(byReason[u.Reason], u.Workload+" "+u.Instance)
	}
	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		a.gap(fmt.Sprintf("could not inspect the host of %s: %s", list(byReason[reason]), reason), sourceHosts)
	}
	if n := a.Cluster.Hosts.GetHidden(); n > 0 {
		a.gap(fmt.Sprintf("%d instances were skipped because editors can see only the hosts in their own namespaces; viewers can see all hosts", n), sourceHosts)
	}
}

// loopbackPorts reports the ports whose applications see every caller as local. All instances of a workload share
// one finding per port and cause.
func (a *auditor) loopbackPorts() {
	type place struct{ workload, port, cause string }
	instances := map[place][]string{}
	for _, p := range a.Cluster.Hosts.GetLoopback() {
		k := place{p.Workload, p.Port, p.Cause}
		instances[k] = append(instances[k], p.Instance)
	}
	for k, ids := range instances {
		d := a.workloadOnHost(k.workload)
		if d == nil {
			continue
		}
		reason, fix := a.loopbackCause(d, k.cause)
		a.addAt(localCaller, d, a.portPath(d, k.port), Finding{
			Message:  fmt.Sprintf("the application behind port %s sees every caller as 127.0.0.1, because %s", k.port, reason),
			Evidence: []string{"affected instances: " + list(sortedSet(ids))},
			Fix:      fix,
		}, k.port)
	}
}

// loopbackCause returns the explanation and the fix for the cause of a LoopbackPort.
func (a *auditor) loopbackCause(d *spec.Document, cause string) (reason string, fix Fix) {
	repeat := "ztctl audit -n " + d.Ref().Namespace
	switch cause {
	case sockets.CauseTarget:
		return "the port sets a target", a.edit(d, "let the application listen on the port's own number on all addresses, and remove the port's target")
	case sockets.CauseRouting:
		return "the mesh routes by name", Fix{`ask an admin to set "routing: address" in the Mesh; then repeat the audit`, repeat}
	case sockets.CauseAgent:
		return "its interception rules cannot show callers' addresses", Fix{
			"upgrade the agent, or upgrade ztmesh-cni and recreate the pod; if the finding remains, the agent's log gives the reason. " +
				"A container on a bridge network sees the bridge's address instead, so make sure that it does not trust that address", repeat,
		}
	}
	return "it listens only on loopback", Fix{"let the application listen on all addresses or on the instance's address; then repeat the audit", repeat}
}
