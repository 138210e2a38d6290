// Package importer translates Istio, Kubernetes, and Consul policies into a ztmesh spec. The spec never
// allows a request that the source policies deny. Anything that has no exact equivalent is reported in a
// Note.
//
// The code for each product builds the condition under which that product allows a request to one port of one
// pod (condition.go). The remaining steps are shared by all products. The condition is solved for each caller
// (terms.go), the resulting terms are converted to grants (terms_to_grants.go), and callers with the same terms share
// grants (grants.go). Any step may drop requests, which it must report in a Note, but no step may allow
// additional requests.
//
// The package performs no I/O. Its only caller is ztctl import.
package importer

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manifest"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The products whose policies can be imported.
const (
	Istio         = "istio"
	NetworkPolicy = "networkpolicy"
	Consul        = "consul"
)

// Options provides the settings that cannot be derived from the input files.
type Options struct {
	Namespace    string   // namespace for objects that do not specify one; defaults to "default"
	Cluster      string   // name under which ztd knows the pods' Kubernetes cluster; defaults to "main"
	DefaultAllow bool     // also grant the requests that the source product allows only because no policy applies
	Audiences    []string // audiences to use for an issuer if the source policies accept its JWTs with any audience

	Unread []string // names of the files that the caller did not read although they may contain policies

	RootNamespace string   // Istio's root namespace; defaults to "istio-system"
	TrustDomains  []string // Istio's trust domain and its aliases; defaults to cluster.local
	HaveSubjects  bool     // for Istio, assume that every JWT has a subject

	Partition        string // Consul partition to import; defaults to "default"
	ConsulNamespaces bool   // assume that Consul namespaces are in use even if no entry specifies one
}

// Result holds an imported spec and the notes about it.
type Result struct {
	Product   string
	Policies  int              // number of policies that were read
	Documents []*spec.Document // a complete, valid spec
	Notes     []Note           // sorted by importance, and then by file and line
	Ignored   map[string]int   // per kind, the number of objects that were not converted because they do not affect access
}

// ErrNoPolicies is returned when the input files contain no policies for the selected product.
var ErrNoPolicies = errors.New("the input files contain no policies")

// A product interprets the policies of one source system, such as Istio.
type product interface {
	// read processes a document if it belongs to this product, and reports whether the document was
	// processed.
	read(d *document) bool
	// finishReading is called after the last document has been read.
	finishReading()
	// addWorkloads groups the pods into workloads and adds the workloads that appear only in policies.
	addWorkloads()
	// allows returns the condition under which the source product allows a request to a pod's port.
	allows(to *pod, p port) *cond
}

// importer holds the state of one import.
type importer struct {
	Options
	inventory
	reader    manifest.Reader
	mistakes  Mistakes
	notes     map[Note]bool
	unread    map[Note]bool           // the notes about input that was not read
	skipped   map[string]*skippedKind // by API version and kind
	ignored   map[string]int          // see Result.Ignored
	terraform []string                // the names of the Terraform files
	policies  []*document
	providers []*provider
	given     []*spec.Document // ztmesh documents from the input, which are copied to the output
	headers   map[string]error // per header name, the reason why a grant cannot test the header, or nil if it can
}

// Import translates the policies of the named product into a spec. If the files cannot be interpreted
// unambiguously, Import returns an error of type Mistakes.
func Import(name string, files []spec.File, o Options) (*Result, error) {
	im := newImporter(o)
	var p product
	switch name {
	case Istio:
		p = &istio{importer: im}
	case NetworkPolicy:
		p = &networkPolicies{importer: im}
	case Consul:
		p = newConsul(im)
	default:
		return nil, fmt.Errorf("%q is not %s, %s, or %s", name, Istio, NetworkPolicy, Consul)
	}
	for _, f := range files {
		im.readFile(f, p)
	}
	im.rejectTerraform(name)
	im.noteSkipped()
	p.finishReading()
	switch {
	case len(im.mistakes) > 0:
		return nil, im.mistakes.sorted()
	case len(im.policies) == 0:
		return nil, ErrNoPolicies
	}
	p.addWorkloads()
	docs := im.documents(im.grants(p))
	if len(im.mistakes) > 0 {
		return nil, im.mistakes.sorted()
	}
	return &Result{Product: name, Policies: len(im.policies), Documents: docs, Notes: im.sortedNotes(), Ignored: im.ignored}, nil
}

func newImporter(o Options) *importer {
	o.Namespace = cmp.Or(o.Namespace, "default")
	o.Cluster = cmp.Or(o.Cluster, "main")
	o.RootNamespace = cmp.Or(o.RootNamespace, "istio-system")
	o.Partition = cmp.Or(o.Partition, "default")
	if len(o.TrustDomains) == 0 {
		o.TrustDomains = []string{localDomain}
	}
	return &importer{
		Options: o, inventory: newInventory(), notes: map[Note]bool{}, unread: map[Note]bool{},
		skipped: map[string]*skippedKind{}, ignored: map[string]int{}, headers: map[string]error{},
	}
}

// addPolicy registers a policy. It returns false if the policy is a duplicate.
func (im *importer) addPolicy(d *document, content *node, more ...string) bool {
	if !im.isNew(d, d.label, fmt.Sprint(content.fingerprint(), more)) {
		return false
	}
	im.policies = append(im.policies, d)
	return true
}

// isNew reports whether d is the first object in the input with the given key. If an earlier object has the
// same key but different content, isNew records an input error, because the import cannot tell which of the
// two definitions is deployed.
func (im *importer) isNew(d *document, key, content string) bool {
	first, twice := im.seen[key]
	if d.content = content; !twice {
		im.seen[key] = d
	} else if first.content != content {
		d.root.mistake("pass only the files that are currently deployed", "%s is defined twice with different content; the other definition is at %s", d.label, first.root.place())
	}
	return !twice
}

// byDefault returns the condition for calls to w that the source product, such as Istio, allows only because
// no policy applies. The import grants these calls only if Options.DefaultAllow is set. Otherwise, it leaves
// them out and adds a note.
func (im *importer) byDefault(w *workload, why string) *cond {
	if im.DefaultAllow {
		return origin("the default, which allows")
	}
	return unknown(w.at, "calls to "+w.ref.String()+" that no policy explicitly allows", why,
		"write grants for the workload's callers, or import with --default-allow")
}

func newDocument(kind string, ref spec.Ref) *spec.Document {
	return &spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: kind, Metadata: &ztv1.Metadata{Namespace: ref.Namespace, Name: ref.Name},
	}}
}
