// Package findings audits a mesh for implicit trust in four areas: between services, in internal APIs, in
// long-lived credentials, and in developer workflows.
//
// The package defines the audit rules with their IDs and NIST references, computes the fingerprints of
// findings, reads and writes baselines, and writes SARIF. It performs no I/O. ztctl audit supplies the spec
// documents and the data retrieved from a cluster, and package api supplies the listening sockets that agents
// report. Package policy determines which requests a grant allows.
//
// The package has its own SARIF writer because the writer only builds one JSON document with the fields that
// GitHub code scanning needs. It is too small to justify a dependency.
package findings

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// Input is the data that an audit examines.
type Input struct {
	Docs  []*spec.Document // the complete spec
	Index *policy.Index    // the index of Docs
	Now   time.Time

	// Files holds the documents that were parsed from spec files. Findings get their source positions from
	// these documents. FileFlags holds the command-line flags that name the files, such as "-f shop". Both
	// fields are empty if the audit has no files.
	Files     []*spec.Document
	FileFlags string

	Cluster *Cluster // nil for an offline audit
}

// Finding describes one instance of implicit trust.
type Finding struct {
	// Fingerprint identifies the finding by its rule, its subject, and the access that the finding is about.
	// It does not depend on file names, line numbers, or the order of lists.
	Fingerprint string   `json:"fingerprint"`
	Rule        string   `json:"rule"`
	Area        Area     `json:"area"`
	Severity    Severity `json:"severity"`
	Subject     string   `json:"subject"` // for example "Grant shop/web-reads" or "Admin alice"
	Namespace   string   `json:"namespace,omitempty"`
	Affects     []string `json:"affects,omitempty"` // the namespaces of the affected callers, if the rule is about them
	Owner       string   `json:"owner"`
	Message     string   `json:"message"`
	Evidence    []string `json:"evidence"`
	Fix         Fix      `json:"fix"`
	References  []string `json:"references"`
	File        string   `json:"file,omitempty"`
	Line        int      `json:"line,omitempty"`
	Column      int      `json:"column,omitempty"`
	Accepted    bool     `json:"accepted"` // whether the baseline lists the finding
}

// Fix describes how to resolve a finding.
type Fix struct {
	Action  string `json:"action"`
	Command string `json:"command"`
}

// Gap explains why some audit rules were skipped or only partly checked.
type Gap struct {
	Rules  []string `json:"rules"`
	Reason string   `json:"reason"`
}

// Report is the result of an audit.
type Report struct {
	Findings   []Finding `json:"findings"` // sorted in the order of Rules, then by subject
	NotChecked []Gap     `json:"notChecked"`

	// Namespace and MinSeverity record the criteria that Filter applied to the report.
	Namespace   string   `json:"namespace,omitempty"`
	MinSeverity Severity `json:"minSeverity,omitempty"`
}

// Filter returns a report with only the findings at or above the given severity. If a namespace is given,
// Filter also drops the findings that do not affect that namespace. A finding affects its own namespace
// and the namespaces in its Affects field. A finding about a grant to whole namespaces or to all services
// also affects every namespace that the grant targets. Filter looks up those grants in docs, which must be the
// audited spec.
func (r *Report) Filter(docs []*spec.Document, namespace string, least Severity) (*Report, error) {
	known := namespace == "" || slices.ContainsFunc(r.Findings, func(f Finding) bool { return f.Namespace == namespace })
	wide := map[string]bool{} // keyed by finding subject
	for _, d := range docs {
		known = known || d.Ref().Namespace == namespace
		if to := d.GetGrant().GetTo(); to.GetAllServices() || slices.Contains(to.GetNamespaces(), namespace) {
			wide[d.Key().String()] = true
		}
	}
	if !known {
		return nil, fmt.Errorf("the spec has no namespace %q", namespace)
	}
	out := &Report{NotChecked: r.NotChecked, Namespace: namespace}
	if least != Low {
		out.MinSeverity = least
	}
	out.Findings = slices.DeleteFunc(slices.Clone(r.Findings), func(f Finding) bool {
		return !f.Severity.AtLeast(least) || namespace != "" && f.Namespace != namespace && !wide[f.Subject] && !slices.Contains(f.Affects, namespace)
	})
	return out, nil
}

// Audit checks every rule against the input and returns the report.
func Audit(in Input) *Report {
	a := newAuditor(in)
	a.betweenServices()
	a.missingUsers()
	a.edge()
	a.lifetimes()
	a.openWithoutWorkload()
	a.openEgress()
	a.unusedCredentials()
	a.unrestrictedSecrets()
	a.sharedProxyCredential()
	a.endlessGrants()
	a.untestedGrants()
	if in.Cluster == nil {
		a.gap("the audit ran offline; add --server to check the cluster", sourceTraffic, sourceHosts, sourceTokens, sourceAdmins, sourceLog, sourceHistory, sourceCA,
			sourceCredentials, sourceCertificates, sourceSessions)
	} else {
		a.cluster()
	}
	order := map[string]int{}
	for i, r := range Rules() {
		order[r.ID] = i
	}
	slices.SortFunc(a.report.Findings, func(x, y Finding) int {
		return cmp.Or(order[x.Rule]-order[y.Rule], strings.Compare(x.Subject, y.Subject), strings.Compare(x.Message, y.Message))
	})
	return a.report
}

// auditor collects the findings of one audit.
type auditor struct {
	Input
	report   *Report
	byKey    map[spec.Key]*spec.Document
	inFiles  map[spec.Key]*spec.Document
	grants   []*spec.Document       // grants that are enforced and have not expired, except for approved copies
	openings map[spec.Ref][]opening // keyed by grant
}

// opening describes the access that one grant allows on one port.
type opening struct {
	policy.Rule
	service  spec.Ref
	port     policy.Port
	workload *policy.Workload // nil for an external service
}

func (o opening) name() string { return o.service.String() + ":" + o.port.Name }

// hasAuthorizer reports whether an external authorizer also evaluates the requests to the port.
func (o opening) hasAuthorizer() bool { return o.workload != nil && o.workload.Authorizer != nil }

func newAuditor(in Input) *auditor {
	a := &auditor{
		Input: in, report: &Report{Findings: []Finding{}, NotChecked: []Gap{}},
		byKey: byKey(in.Docs), inFiles: byKey(in.Files), openings: map[spec.Ref][]opening{},
	}
	for _, d := range in.Docs {
		if g := d.GetGrant(); g != nil && g.Mode != "shadow" && !d.IsApproval() && (g.Until == nil || g.Until.AsTime().After(in.Now)) {
			a.grants = append(a.grants, d)
		}
		if e, ok := in.Index.External(d.Ref()); ok && d.GetService() != nil {
			a.addOpenings(opening{service: d.Ref(), port: policy.Port{Name: spec.ExternalPort, Protocol: e.Protocol}})
		}
	}
	in.Index.Workloads(func(w *policy.Workload) bool {
		for _, p := range w.Ports {
			a.addOpenings(opening{service: w.Ref, port: p, workload: w})
		}
		return true
	})
	return a
}

func (a *auditor) addOpenings(o opening) {
	for _, o.Rule = range a.rulesOf(o.service, o.port.Name) {
		a.openings[o.Grant] = append(a.openings[o.Grant], o)
	}
}

// rulesOf returns the unexpired rules of a port, without the rules that a Segment adds for CORS preflights. It has the
// rules of the grants with onRequest in place of those of their approved copies.
func (a *auditor) rulesOf(service spec.Ref, port string) []policy.Rule {
	return slices.DeleteFunc(append(a.Index.Rules(service, port), a.Index.RequestableRules(service, port)...), func(r policy.Rule) bool {
		d := a.document(spec.KindGrant, r.Grant)
		return r.Preflight || !r.Until.IsZero() && !r.Until.After(a.Now) || d != nil && d.IsApproval()
	})
}

func byKey(docs []*spec.Document) map[spec.Key]*spec.Document {
	out := make(map[spec.Key]*spec.Document, len(docs))
	for _, d := range docs {
		out[d.Key()] = d
	}
	return out
}

// add fills in the fingerprint and rule metadata of f and appends f to the report. The remaining arguments
// describe the access that the finding is about, in any order. They are part of the fingerprint, so that a
// baseline entry stops matching when the access grows.
func (a *auditor) add(rule *Rule, f Finding, trusted ...string) {
	parts := append([]string{rule.ID, f.Subject}, sortedSet(trusted)...)
	sum := sha256.Sum256([]byte(strings.Join(parts, "\x00")))
	f.Fingerprint = hex.EncodeToString(sum[:fingerprintBytes])
	f.Rule, f.Area, f.Severity, f.References = rule.ID, rule.Area, rule.Severity, rule.References
	a.report.Findings = append(a.report.Findings, f)
}

const fingerprintBytes = 12

// addAt is like the add method, but attaches the finding to the given field path in document d.
func (a *auditor) addAt(rule *Rule, d *spec.Document, path string, f Finding, trusted ...string) {
	f.Subject, f.Namespace, f.Owner = d.Key().String(), d.Ref().Namespace, ownerOf(d)
	if located := a.inFiles[d.Key()]; located != nil {
		f.File, f.Line, f.Column = located.At(path)
	}
	a.add(rule, f, trusted...)
}

// ownerOf returns the owner of a document, falling back to its namespace.
func ownerOf(d *spec.Document) string {
	m := d.GetMetadata()
	return cmp.Or(d.GetGrant().GetOwner(), d.GetException().GetOwner(), m.GetLabels()["owner"], m.GetAnnotations()["owner"], "namespace "+m.GetNamespace())
}

// edit returns a Fix that tells the user to edit document d and apply the change.
func (a *auditor) edit(d *spec.Document, format string, args ...any) Fix {
	action := fmt.Sprintf(format, args...)
	if a.inFiles[d.Key()] != nil {
		return Fix{action, "ztctl apply " + a.FileFlags}
	}
	namespace := d.Ref().Namespace
	return Fix{fmt.Sprintf("%s (to export the spec first, run: ztctl get -n %s -o yaml > %[2]s.yaml)", action, namespace), "ztctl apply -f " + namespace + ".yaml"}
}

// gap records that the rules that depend on the given sources were not checked completely.
func (a *auditor) gap(reason string, sources ...source) {
	g := Gap{Reason: reason}
	for _, r := range Rules() {
		if slices.Contains(sources, r.needs) {
			g.Rules = append(g.Rules, r.ID)
		}
	}
	a.report.NotChecked = append(a.report.NotChecked, g)
}

func sortedSet(list []string) []string { return slices.Compact(slices.Sorted(slices.Values(list))) }

// maxListed is the maximum number of items that a message lists by name.
const maxListed = 8

// The list function formats items as a sorted, comma-separated list without duplicates. It shows at most
// maxListed items, followed by the number of omitted items.
func list(items []string) string {
	return phrase.List(sortedSet(items), maxListed)
}

func timeText(t time.Time) string { return t.UTC().Format(time.RFC3339) }
