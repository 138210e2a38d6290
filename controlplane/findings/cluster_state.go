package findings

import (
	"fmt"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Cluster holds the data, other than spec documents, that an audit retrieves from a running cluster.
type Cluster struct {
	// Traffic holds the grants that are needed to allow the recorded requests. Coverage describes how
	// complete the records are. Both fields are nil if there are no records or if the audit does not need
	// records.
	Traffic  *learn.Suggestion
	Coverage *learn.Coverage

	Hosts  *ztv1.ListExposedPortsResponse
	Direct []*ztv1.DirectConnection
	Tokens []*ztv1.TokenInfo
	Admins []*ztv1.AdminInfo
	// CAWarnings holds the servers' warnings about roots and federated trust bundles.
	CAWarnings []*ztv1.Warning
	// Credentials describes the values of the Credential documents.
	Credentials []*ztv1.CredentialStatus
	// Certificates and Sessions describe the public certificates of the gateways and the logins at them.
	Certificates []*ztv1.GatewayCertificate
	Sessions     []*ztv1.Session

	// Log holds the audit records of admin actions, newest first. The audit examines only actions at or after
	// the time in the Since field. Log also holds the records from the LoginTime period before Since, so that
	// the audit can find the login that preceded each examined action.
	Log   []*logv1.AuditRecord
	Since time.Time
	// Pipelines holds patterns that identify which admins are CI pipelines. A pattern is matched against an
	// admin's name or login. "*" matches any text.
	Pipelines []string

	Proposals []*ztv1.Proposal
	Changed   map[spec.Ref]time.Time // for each shadow grant, an upper bound on the time of its last change
	MaxShadow time.Duration

	Missing Missing
}

// Missing lists, for each part of a Cluster, the reasons why the data is unavailable or incomplete.
type Missing struct{ Traffic, Hosts, Tokens, Admins, Log, History, CA, Credentials, Certificates, Sessions []string }

// cluster checks the rules that need data from a running cluster.
func (a *auditor) cluster() {
	m := a.Cluster.Missing
	for s, reasons := range [...][]string{
		sourceTraffic: m.Traffic, sourceHosts: m.Hosts, sourceTokens: m.Tokens, sourceAdmins: m.Admins, sourceLog: m.Log, sourceHistory: m.History,
		sourceCA: m.CA, sourceCredentials: m.Credentials, sourceCertificates: m.Certificates, sourceSessions: m.Sessions,
	} {
		for _, reason := range reasons {
			a.gap(reason, source(s))
		}
	}
	a.wholeServices()
	a.hosts()
	a.directConnections()
	a.podsWithoutSidecar()
	a.joinTokens()
	a.adminFiles()
	a.expiringRoots()
	a.oldCredentials()
	a.missingCertificates()
	a.uncheckedLogins()
	a.breakGlass()
	a.manualApplies()
	a.oldShadows()
}

// expiringRoots reports the cluster's warnings about CA certificates that expire soon. The servers decide when
// to warn, so that the audit agrees with "ztctl status".
func (a *auditor) expiringRoots() {
	for _, w := range a.Cluster.CAWarnings {
		f := Finding{
			Owner: "namespace mesh", Message: w.Message, Evidence: []string{"the servers report the warning " + w.Code},
			Fix: Fix{strings.TrimSuffix(w.Hint, "."), "ztctl ca status"},
		}
		switch w.Code {
		case "root-expires", "old-root-expires":
			f.Subject = "Root " + w.Subject[:min(16, len(w.Subject))]
		case "bundle-expires":
			f.Subject = "Bundle " + w.Subject
		default:
			continue
		}
		a.add(expiringRoot, f, w.Code)
	}
}

// podsWithoutSidecar reports the pods that meshed callers reach in plaintext. All Kubernetes Services of a
// workload share one finding per port.
func (a *auditor) podsWithoutSidecar() {
	type place struct{ workload, port string }
	evidence := map[place][]string{}
	for _, p := range a.Cluster.Hosts.GetWithoutSidecar() {
		k := place{p.Workload, p.Port}
		evidence[k] = append(evidence[k], fmt.Sprintf("the Kubernetes Service %s selects the pods at %s; allowed by Exception %s",
			p.Service, list(p.Addresses), list(p.Exceptions)))
	}
	for k, lines := range evidence {
		d := a.workloadOnHost(k.workload)
		if d == nil {
			continue
		}
		account, _ := d.ServiceAccount()
		a.addAt(noSidecar, d, a.portPath(d, k.port), Finding{
			Message:  fmt.Sprintf("meshed callers reach port %s without TLS on pods that have no sidecar", k.port),
			Evidence: lines,
			Fix: Fix{
				"enable sidecar injection for the pods of service account " + account.Name + " and restart them, then remove the Exception",
				"kubectl get pods -n " + account.Namespace + " -l '!ztmesh.dev/sidecar' -o wide",
			},
		}, k.port)
	}
}
