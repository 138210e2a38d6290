// Package plan previews the effect of an apply: which requests become allowed or denied, which calls reach
// another destination, which hosts the gateways publish, who gains the use of a credential, which documents and
// proxies change, which Assertions fail, and which services lose their last caller.
//
// The package works the same way whether the documents come from files or from a cluster. Package policy
// makes the authorization decisions. All functions are pure.
package plan

import (
	"bytes"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/mergehint"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Change holds the documents that a user proposes to apply, together with the current spec.
type Change struct {
	TrustDomain string
	Stored      []*spec.Document // the entire current spec
	Written     []*spec.Document // the applied documents; they replace the contents of their namespaces unless Merge is set
	Merge       bool
	Emptied     []string // namespaces whose documents are removed
	Now         time.Time
	At          time.Time // the plan covers requests from this time on; zero means Now

	// DefaultRouting is the cluster's routing mode while the Mesh does not set one. Empty means spec.RoutingName.
	DefaultRouting string
}

// The from method returns the earliest request time that the plan covers.
func (c Change) from() time.Time {
	if c.At.IsZero() {
		return c.Now
	}
	return c.At
}

// Namespaces returns the namespaces that the apply writes to or empties.
func (c Change) Namespaces() map[string]bool {
	out := map[string]bool{}
	for _, d := range c.Written {
		out[d.Key().Namespace] = true
	}
	for _, ns := range c.Emptied {
		out[ns] = true
	}
	return out
}

// Result returns the entire spec after the change is applied. Blocks created by "ztctl block" are kept until
// they expire.
func (c Change) Result() []*spec.Document {
	namespaces, written := c.Namespaces(), byKey(c.Written)
	out := slices.Clone(c.Written)
	for _, d := range c.Stored {
		held := d.IsApproval() || d.HeldAt(c.Now) || d.HeldAt(c.from())
		if written[d.Key()] == nil && (c.Merge || held || !namespaces[d.Key().Namespace]) {
			out = append(out, d)
		}
	}
	if !slices.ContainsFunc(out, (*spec.Document).IsApproval) {
		return out
	}
	before, after := byKey(c.Stored), byKey(out)
	return slices.DeleteFunc(out, func(d *spec.Document) bool { // an approval ends when its Grant changes
		if !d.IsApproval() {
			return false
		}
		was, is := before[d.Original()], after[d.Original()]
		return was == nil || is == nil || !bytes.Equal(spec.Canonical(was), spec.Canonical(is))
	})
}

// Problems validates the spec that would result from applying the change. It validates only the namespaces
// that the change targets. Other namespaces must be fixed by their owners, and their problems must not count
// toward the limit on the number of problems.
func (c Change) Problems() spec.Problems {
	named := c.Namespaces()
	var own, others []*spec.Document
	result := c.Result()
	for _, d := range result {
		if named[d.Key().Namespace] && !d.IsApproval() {
			own = append(own, d)
		} else {
			others = append(others, d)
		}
	}
	problems := spec.CheckSubset(own, others, c.TrustDomain)
	if len(problems) == 0 {
		return problems
	}
	var removed []spec.Key
	kept := byKey(result)
	for _, d := range c.Stored {
		if kept[d.Key()] == nil {
			removed = append(removed, d.Key())
		}
	}
	return mergehint.Add(problems, c.Written, removed)
}

func byKey(docs []*spec.Document) map[spec.Key]*spec.Document {
	out := make(map[spec.Key]*spec.Document, len(docs))
	for _, d := range docs {
		out[d.Key()] = d
	}
	return out
}

// Plan describes the effect of a Change. Its lists are sorted.
type Plan struct {
	At          time.Time          `json:"at"` // the plan ignores requests before this time
	Allowed     []Requests         `json:"allowed"`
	Denied      []Requests         `json:"denied"`
	Documents   []Document         `json:"documents"`
	Workloads   []string           `json:"workloads"` // workloads whose proxy configuration changes
	Assertions  Assertions         `json:"assertions"`
	Uncalled    []string           `json:"uncalled"` // ports that lose their last caller, as namespace/name:port
	Rerouted    []Reroute          `json:"rerouted"`
	Credentials []CredentialChange `json:"credentials"`
	Edge        []EdgeChange       `json:"edge"`
	Taken       []Warning          `json:"taken,omitempty"` // namespaces that Kubernetes clusters lose
	Lifted      []Lifted           `json:"lifted,omitempty"`
	// ServiceRoutes lists the edits of ServiceRoutes. The calls whose verdict they change are in Allowed and Denied.
	ServiceRoutes []ServiceRouteChange `json:"serviceRoutes,omitempty"`
	// RouteWarnings is about the routes that the change edits, and the routes whose backends it affects.
	RouteWarnings []RouteWarning `json:"routeWarnings,omitempty"`
	// RepeatedHeaders lists the headers that the edited routes match. Allowed and Denied may omit requests that repeat one of them.
	RepeatedHeaders []string `json:"repeatedHeaders,omitempty"`
	// LoginWarnings is about the people who are already logged in at a gateway.
	LoginWarnings []Warning `json:"loginWarnings,omitempty"`
	// ProtectionWarnings is about the paths and client addresses in the written documents. See policy.Index.LintProtections.
	ProtectionWarnings []string `json:"protectionWarnings,omitempty"`
}

// Document describes a document that is added, changed, or removed.
type Document struct {
	Action    string `json:"action"` // add, change or remove
	Kind      string `json:"kind"`
	Namespace string `json:"namespace"`
	Name      string `json:"name"`
	Before    string `json:"before,omitempty"` // YAML; set only for changed documents
	After     string `json:"after,omitempty"`
	// Trust lists the changed fields that control who can attest to an identity, who administers the mesh, or
	// where calls are routed. These changes do not show up as allowed or denied requests.
	Trust []string `json:"trust,omitempty"`
}

// Assertions holds the results of all tests and statements after the change.
type Assertions struct {
	Passed int `json:"passed"`
	// Broken lists the failures that prevent the change from being committed.
	Broken []string `json:"broken"`
	// Warnings lists the failures that do not prevent the change from being applied. A failure is only a
	// warning if it already existed before the change, or if its Assertion is neither in the "mesh" namespace
	// nor in a namespace that the change targets.
	Warnings []string `json:"warnings"`
	// Notes lists the passing tests and statements for which the change makes a gateway's routes give another result,
	// and the "never" statements for which it allows a subpath or another spelling of a path.
	Notes []string `json:"notes,omitempty"`
	// Removed lists the Assertions that the change removes, or from which it removes tests or statements.
	Removed []RemovedAssertion `json:"removed"`
}

// Make returns the plan for a change. The plan is meaningful only if c.Problems returns no problems. To
// support cancellation, Make periodically calls the function that is passed as its last argument, and stops
// if that function returns an error.
func Make(c Change, ended func() error) (*Plan, error) {
	p := &Plan{At: c.from().UTC().Truncate(time.Second), Allowed: []Requests{}, Denied: []Requests{}, Workloads: []string{}, Uncalled: []string{}}
	result := c.Result()
	var puts []*spec.Document
	var changed, deletes []spec.Key
	p.Documents, puts, deletes = compare(c.Stored, result)
	for _, d := range puts {
		changed = append(changed, d.Key())
	}
	changed = append(changed, deletes...)

	lost := lostChecks(c.Stored, result, changed)
	before := policy.New(c.TrustDomain, relevant(c.Stored, slices.Concat(result, lost), changed)).WithDefaultRouting(c.DefaultRouting)
	after := before.With(puts, deletes)
	p.Assertions = runAssertions(c, before, after, result, lost, byKey(puts))
	before, _ = before.WithoutExpired(c.from())
	after, _ = after.WithoutExpired(c.from())
	changes, err := policy.DiffWithRoutes(before, after, changed, c.from(), ended)
	if err != nil {
		return nil, err
	}
	countedBefore, countedAfter := newCensus(before), newCensus(after)
	p.addRequests(changes, countedBefore, countedAfter, !c.At.IsZero())
	was, is := version{before, byKey(c.Stored)}, version{after, byKey(result)}
	p.addBlocks(changes, was, is, slices.ContainsFunc(changed, func(k spec.Key) bool { return k.Kind == spec.KindBlock }))
	if err := p.addPortChanges(countedBefore, countedAfter, changed, !c.At.IsZero(), ended); err != nil {
		return nil, err
	}
	touched := after.Touched(before, changed)
	for _, ref := range touched {
		p.Workloads = append(p.Workloads, ref.String())
	}
	p.Rerouted, p.Edge = append(reroutes(was, is, changed, touched), movedRequests(was, is)...), edgeChanges(was, is)
	p.ServiceRoutes, p.RepeatedHeaders = serviceRouteChanges(was, is, p.Documents), matchedHeaders(was, is, changed)
	p.RouteWarnings = routeWarnings(was, is, changed, slices.Concat(touched, after.TouchedTargets(before, touched, nil)), c.Namespaces())
	p.RouteWarnings = append(exposures(before, after, c.from()), p.RouteWarnings...)
	for _, w := range after.ExistingLoginWarnings(before, changed) {
		p.LoginWarnings = append(p.LoginWarnings, Warning{Code: w.Code, Message: w.Message, Hint: w.Hint})
	}
	for _, w := range after.LintProtections(c.Written) {
		p.ProtectionWarnings = append(p.ProtectionWarnings, w.Error())
	}
	p.Credentials = credentialChanges(before, after, c.from())
	p.Taken, p.Lifted = taken(c.Stored, result), lifted(c.Stored, result)
	return p, nil
}

// compare returns the documents that differ between two specs.
func compare(before, after []*spec.Document) (out []Document, puts []*spec.Document, deletes []spec.Key) {
	left, differ := byKey(before), map[spec.Key]Document{}
	var buffers [2][]byte
	for _, d := range after {
		k := d.Key()
		switch old := left[k]; {
		case old == nil:
			puts, differ[k] = append(puts, d), Document{Action: "add", Trust: spec.TrustChanges(nil, d)}
		case old.Document == d.Document:
		case !bytes.Equal(encode(old, &buffers[0]), encode(d, &buffers[1])) && !bytes.Equal(spec.Canonical(old), spec.Canonical(d)):
			puts, differ[k] = append(puts, d), Document{Action: "change", Before: spec.YAML(old), After: spec.YAML(d), Trust: spec.TrustChanges(old, d)}
		}
		delete(left, k)
	}
	for k, old := range left {
		deletes, differ[k] = append(deletes, k), Document{Action: "remove", Trust: spec.TrustChanges(old, nil)}
	}
	out = []Document{}
	for _, k := range slices.SortedFunc(maps.Keys(differ), spec.Key.Compare) {
		d := differ[k]
		d.Kind, d.Namespace, d.Name = k.Kind, k.Namespace, k.Name
		out = append(out, d)
	}
	return out, puts, deletes
}

// encode marshals a document into the given buffer, so that two versions of the document can be compared byte
// by byte. This comparison quickly identifies unchanged documents, which are the majority. It is several
// times faster than using proto.Equal or spec.Canonical.
func encode(d *spec.Document, buffer *[]byte) []byte {
	var err error
	if *buffer, err = (proto.MarshalOptions{Deterministic: true}).MarshalAppend((*buffer)[:0], d.Document); err != nil {
		return spec.Canonical(d)
	}
	return *buffer
}

// runAssertions evaluates the Assertions the same way as "ztctl apply". It ignores Blocks created by "ztctl
// block". A failure is only a warning if it already existed before the change, or if its Assertion is neither
// in the "mesh" namespace nor in a namespace that the change targets. The lost parameter is the result of
// lostChecks.
func runAssertions(c Change, before, after *policy.Index, result, lost []*spec.Document, puts map[spec.Key]*spec.Document) Assertions {
	var assertions []*spec.Document
	var byOperator []spec.Key
	for _, d := range result {
		if d.Kind == spec.KindAssertion {
			assertions = append(assertions, d)
		} else if d.ByOperator() && !d.IsApproval() {
			byOperator = append(byOperator, d.Key())
		}
	}
	slices.SortFunc(assertions, func(a, b *spec.Document) int { return a.Key().Compare(b.Key()) })
	before, after = before.With(nil, byOperator), after.With(nil, byOperator)
	out, namespaces := Assertions{Broken: []string{}, Warnings: []string{}}, c.Namespaces()
	out.Removed = removedAssertions(after, lost, puts, c.from())
	results := policy.RunTests(after, assertions, c.from())
	failures, notes := policy.TestProblems(results), policy.TestWarnings(results, spec.CodeRouteDiffers, spec.CodeExceptSimilar)
	out.Passed = len(results) - len(failures)
	if len(failures)+len(notes) == 0 {
		return out
	}
	id := func(f spec.Problem) string { return f.Document.String() + f.Path + f.Message } // excludes the hint, which may differ
	known := map[string]bool{}
	earlier := policy.RunTests(before, assertions, c.from())
	for _, f := range append(policy.TestProblems(earlier), policy.TestWarnings(earlier, spec.CodeRouteDiffers, spec.CodeExceptSimilar)...) {
		known[id(f)] = puts[f.Document] == nil
	}
	for _, n := range notes {
		if !known[id(n)] {
			out.Notes = append(out.Notes, n.Error())
		}
	}
	for _, f := range failures {
		if ns := f.Document.Namespace; !known[id(f)] && (namespaces[ns] || ns == spec.MeshNamespace) {
			out.Broken = append(out.Broken, f.Error())
		} else {
			out.Warnings = append(out.Warnings, f.Error())
		}
	}
	return out
}

// Warning describes a risky effect of a change that does not show up as allowed or denied requests.
type Warning struct {
	Code    string `json:"code"`
	Message string `json:"message"`
	Hint    string `json:"hint"`
}

// taken returns a warning for each Kubernetes cluster that loses namespaces because the Mesh changes.
func taken(stored, result []*spec.Document) (out []Warning) {
	before, after := spec.MeshOf(stored), spec.MeshOf(result)
	if before == after {
		return nil
	}
	for _, p := range spec.Taken(before, after, stored) {
		out = append(out, Warning{p.Code, p.Message, p.Hint})
	}
	return out
}
