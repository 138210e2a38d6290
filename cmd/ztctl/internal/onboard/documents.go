package onboard

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// generator holds the state of one run.
type generator struct {
	Options
	cluster string   // empty on a host
	peers   []string // the ranges that every Exception admits

	mesh     *ztv1.Mesh
	existing []*spec.Document // sorted by key
	byKey    map[spec.Key]*spec.Document
	owners   map[string]string    // caches the results of the owner method
	learned  map[string]bool      // namespaces that have permanent Grants
	policed  map[string]bool      // namespaces that have any Grant or Exception
	reserved map[spec.Ref]bool    // names that a new Workload cannot have
	known    func() spec.Problems // returns the problems of the existing documents

	unchecked bool              // the existing spec is unknown
	inFiles   map[spec.Key]bool // the documents among the manifests

	moves     []*move
	inherited map[spec.Key]bool // new documents that count as existing ones; see the inherit method

	out        map[spec.Key]*spec.Document
	notes      notes
	left       []string // ports whose policy is unchanged
	unexcepted []string // those of them that may not have joined the mesh, and have no Exception
	ungranted  []string // ports that get an Exception, but keep their Grants
	uncalled   []string // existing ports that no Grant covers
	expired    []string // ports whose temporary documents expired without a replacement
	public     []string // ports that admit every address
	guessed    string   // an example of a flag that corrects a guess
}

// importedAnnotation marks the Workloads that "ztctl import" has derived from manifests. Their namespace has a policy
// even if that policy allows nothing.
const importedAnnotation = "imported-from"

// newGenerator combines the stored documents with the documents among the Kubernetes objects.
func newGenerator(opts Options, o *Objects) *generator {
	g := &generator{
		Options: opts, mesh: spec.MeshOf(slices.Concat(opts.Stored, o.applied, o.documents)), owners: map[string]string{},
		byKey: map[spec.Key]*spec.Document{}, learned: map[string]bool{}, reserved: map[spec.Ref]bool{}, out: map[spec.Key]*spec.Document{},
		unchecked: !opts.Online && !o.live && !o.checked, inFiles: map[spec.Key]bool{}, policed: map[string]bool{}, inherited: map[spec.Key]bool{},
	}
	g.known = sync.OnceValue(func() spec.Problems { return spec.Check(g.existing, "") })
	for _, d := range opts.Stored {
		if !d.ByOperator() {
			d = &spec.Document{Document: proto.CloneOf(d.Document)}
			delete(d.Metadata.Annotations, spec.OriginAnnotation)
			g.byKey[d.Key()] = d
		}
	}
	if g.unchecked {
		g.notes.add(Warning, "if the namespace has been onboarded before, log in first or add --base, because the output would overwrite "+
			"its Workloads and learned policy, which \"ztctl apply\" and the servers' admission webhook reject", "the stored spec was not read")
	}
	if !opts.Online { // the output must not repeat a Block, which may have been lifted by the time it is applied
		g.addLive(slices.DeleteFunc(slices.Clone(o.related), func(d *spec.Document) bool { return d.GetBlock() != nil }))
	}
	if o.live {
		g.addLive(o.documents)
	} else {
		g.addLive(o.applied)
		g.addFiles(o.documents)
	}
	for _, key := range slices.SortedFunc(maps.Keys(g.byKey), spec.Key.Compare) {
		d := g.byKey[key]
		g.existing = append(g.existing, d)
		g.learned[key.Namespace] = g.learned[key.Namespace] || d.GetGrant() != nil && !d.IsTemporary()
		g.policed[key.Namespace] = g.policed[key.Namespace] || d.GetGrant() != nil || d.GetException() != nil || d.GetMetadata().GetAnnotations()[importedAnnotation] != ""
	}
	return g
}

// addLive adds the documents of a cluster. They take precedence over the stored ones, because applying the output
// overwrites them, unless the cluster does not own them.
func (g *generator) addLive(docs []*spec.Document) {
	for _, d := range docs {
		if g.byKey[d.Key()] == nil || g.owner(d.Ref().Namespace) != "" {
			g.byKey[d.Key()] = d
		}
	}
}

// addFiles adds the documents among the manifests. They take precedence over the applied ones, unless they are the
// output of an earlier run that a learned policy has since replaced.
func (g *generator) addFiles(docs []*spec.Document) {
	granted, outdated := map[string]bool{}, map[string]bool{}
	for key, d := range g.byKey {
		granted[key.Namespace] = granted[key.Namespace] || d.GetGrant() != nil && !d.IsTemporary()
	}
	for _, d := range docs {
		applied, ns := g.byKey[d.Key()], d.Ref().Namespace
		replaced := applied == nil && granted[ns] || applied != nil && (!applied.IsTemporary() || closedBySuggest(applied))
		outdated[ns] = outdated[ns] || d.IsTemporary() && !closedBySuggest(d) && replaced
	}
	for _, d := range docs {
		applied, ns := g.byKey[d.Key()], d.Ref().Namespace
		if outdated[ns] && (d.IsTemporary() || d.GetWorkload() != nil && applied != nil) {
			g.notes.add(Warning, "update those files, because applying them would undo that policy",
				"ignored the temporary documents and the existing Workloads in the manifests of namespace %s, because a permanent policy has replaced them", ns)
			continue
		}
		if d.GetWorkload() != nil && applied != nil && !proto.Equal(d.GetWorkload(), applied.GetWorkload()) {
			g.notes.add(Warning, "if the applied version is newer, update the manifests first", "the output uses the manifests' version of %s, which differs from the applied one", d.Key())
		}
		g.byKey[d.Key()], g.inFiles[d.Key()] = d, true
	}
}

// owner returns the cluster that owns a namespace, or "" if there is none or the stored spec is unknown.
func (g *generator) owner(namespace string) string {
	if _, ok := g.owners[namespace]; !ok {
		g.owners[namespace] = spec.OwnerOf(g.mesh, namespace, slices.Values(g.Stored))
	}
	return g.owners[namespace]
}

func newDocument(kind string, ref spec.Ref) *spec.Document {
	return &spec.Document{Document: &ztv1.Document{ApiVersion: spec.APIVersion, Kind: kind, Metadata: &ztv1.Metadata{Namespace: ref.Namespace, Name: ref.Name}}}
}

func (g *generator) put(d *spec.Document) { g.out[d.Key()] = d }

// current returns the output's version of an existing document, or the document itself if the output has none.
func (g *generator) current(old *spec.Document) *spec.Document { return cmp.Or(g.out[old.Key()], old) }

// editable returns the output's version of an existing document, and adds a copy to the output if there is none.
func (g *generator) editable(old *spec.Document) *spec.Document {
	if g.out[old.Key()] == nil {
		g.put(&spec.Document{Document: proto.CloneOf(old.Document)})
	}
	return g.out[old.Key()]
}

// repeatOthers adds the other documents of the output's namespaces. Otherwise, they would be lost if "ztctl apply"
// replaced a whole namespace with the output, or if the output replaced a file in a GitOps repository. For kubectl, the
// documents among the manifests are not repeated, because they have a file of their own.
func (g *generator) repeatOthers(direct, onboarded []string) {
	own := len(g.out)
	for _, d := range g.Stored {
		if slices.Contains(direct, d.Ref().Namespace) && !d.ByOperator() && !d.IsDerived() && g.out[d.Key()] == nil {
			g.put(d)
		}
	}
	for _, d := range g.existing {
		ns := d.Ref().Namespace
		if slices.Contains(onboarded, ns) && (!g.Online || g.owner(ns) != "") && !g.inFiles[d.Key()] && !d.IsDerived() && g.out[d.Key()] == nil {
			g.put(d)
		}
	}
	if n := len(g.out) - own; n > 0 {
		g.notes.add(Info, "", "the output repeats %s unchanged", phrase.Count(n, "other existing document", "other existing documents"))
	}
}

// result validates the documents and returns them.
func (g *generator) result(namespaces []string) (*Result, error) {
	r := &Result{Namespaces: namespaces}
	if err := g.validate(); err != nil {
		return nil, err
	}
	touched := map[string]bool{}
	if len(g.out) == 0 { // no application is running
		touched[namespaces[0]] = true
	}
	for key, d := range g.out {
		touched[key.Namespace] = true
		if old := g.byKey[key]; old == nil || g.inherited[key] {
			r.Added++
		} else if !bytes.Equal(spec.Canonical(old), spec.Canonical(d)) {
			r.Changed++
		}
		if d.IsTemporary() && g.active(d) && until(d) != nil && (r.Until.IsZero() || until(d).AsTime().Before(r.Until)) {
			r.Until = until(d).AsTime()
		}
	}
	var direct []string
	for _, ns := range slices.Sorted(maps.Keys(touched)) {
		if g.owner(ns) == "" {
			direct = append(direct, ns)
		}
	}
	g.repeatOthers(direct, namespaces)
	r.Mark = g.mark(slices.Sorted(maps.Keys(touched)))
	r.Direct = (g.Online || g.cluster == "") && len(direct) == len(touched)
	r.marksObjects = g.unchecked && !r.Direct
	if g.cluster != "" && g.Online && direct != nil {
		g.notes.add(Warning, "apply the documents with \"ztctl apply -f -\", or add the namespace to the cluster's \"owns\" list",
			"no cluster owns namespace %s, so \"kubectl apply\" has no effect there", phrase.List(direct, maxListed))
	}
	g.summarize()

	// The servers may commit a part of a slow "kubectl apply". In this order, every part is valid, and no Exception
	// draws a Service into the mesh before its Grants exist.
	rank := func(d *spec.Document) int {
		return slices.Index([]string{spec.KindWorkload, spec.KindGrant, spec.KindException}, d.GetKind())
	}
	r.Documents = slices.SortedFunc(maps.Values(g.out), func(a, b *spec.Document) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), a.Key().Compare(b.Key()))
	})
	r.Notes = g.notes.sorted()
	return r, nil
}

// summarize adds the notes that cover many ports.
func (g *generator) summarize() {
	if g.guessed != "" {
		g.notes.add(Info, "to get rules for methods and paths, declare the protocol with appProtocol or with a flag such as "+g.guessed,
			"a TCP port carries any protocol in which the client sends data first, but its Grants can only select callers")
	}
	if g.public != nil {
		g.notes.add(Info, "", "the Exceptions for %s admit every address, because a load balancer or a node port exposes them", phrase.List(g.public, maxListed))
	}
	if g.expired != nil {
		g.notes.add(Warning, "to extend them, add --renew", "the temporary documents of these ports have expired: %s", phrase.List(g.expired, maxListed))
	}
	if g.left != nil {
		g.notes.add(Info, "to open them to all callers, add --reopen all", "left the existing policy of these ports unchanged: %s", phrase.List(g.left, maxListed))
	}
	if g.uncalled != nil {
		g.notes.add(Warning, "write Grants for their callers, or add --reopen all", "no Grant covers these existing ports, so their proxies deny all callers in the mesh: %s", phrase.List(g.uncalled, maxListed))
	}
	if g.unexcepted != nil {
		g.notes.add(Warning, "if their callers have not all joined the mesh yet, add --reopen outside",
			"these ports have no Exception, so their proxies deny callers outside the mesh: %s", phrase.List(g.unexcepted, maxListed))
	}
	if g.ungranted != nil {
		g.notes.add(Warning, "check that those Grants cover all callers, or add --reopen all",
			"added only Exceptions for these ports, so callers that join the mesh depend on the namespace's existing Grants: %s", phrase.List(g.ungranted, maxListed))
	}
}

// newProblems loads the output as the servers would. It ignores the problems that the existing documents have by
// themselves, because the user may be unable to read the documents to which they refer.
func (g *generator) newProblems() spec.Problems {
	var files []spec.File
	for _, key := range slices.SortedFunc(maps.Keys(g.out), spec.Key.Compare) {
		files = append(files, spec.File{Name: key.String(), Content: []byte(spec.YAML(g.out[key]))})
	}
	docs, problems := spec.Parse(files)
	if len(problems) > 0 {
		return problems
	}
	for _, d := range g.existing {
		if g.out[d.Key()] == nil {
			docs = append(docs, d)
		}
	}
	return slices.DeleteFunc(spec.Check(docs, ""), func(p spec.Problem) bool {
		return slices.ContainsFunc(g.known(), func(old spec.Problem) bool { return old.Document == p.Document && old.Code == p.Code })
	})
}

// validate returns an error if the output has new problems.
func (g *generator) validate() error {
	problems := g.newProblems()
	if len(problems) == 0 {
		return nil
	}
	lines := make([]string, len(problems))
	for i, p := range problems {
		p.Line = 0
		lines[i] = p.Error()
	}
	return errorf("no documents were written; change the flags or the existing documents that these problems name", "%s", strings.Join(lines, "\n"))
}
