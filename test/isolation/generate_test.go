package isolation

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The trusted namespaces. Each has an admin or editor of the same name.
const (
	shop = "shop" // the namespace whose workloads are observed
	pay  = "pay"
	mesh = spec.MeshNamespace
)

const rivalEditor = "rival"

// rivalNamespaces lists the namespaces that the rival may use. They sort before and after the trusted
// namespaces, and most of them are the last label of a common host name.
var rivalNamespaces = []string{"com", "dev", "internal", "zone"}

// A history is the input of one round.
type history struct {
	rivals []string // the rival's namespaces
	steps  []step
}

// A step is one action of an editor, a machine or a Kubernetes user.
type step struct {
	namespace string
	rival     bool   // only one of the two worlds runs the step
	action    string // a document kind, or the name of a row in the table of actions
	text      string
	claims    []claim
	property  string               // the property that a different outcome violates
	run       func(*world) outcome // nil for a step that compares the worlds
	simpler   func() []step        // returns variants of the step that have less detail; may be nil
}

// A generator builds a history. It assumes that every step succeeds, so some later steps are invalid. The
// servers reject those steps.
type generator struct {
	*rand.Rand
	history
	hosts []string // the few host names that all namespaces compete for
	// Each round concentrates on one kind of attestation, and some rounds on accepted external services.
	attestation    string
	acceptsPercent int
	public         bool   // whether the round starts with gateways that have listeners
	hasSites       bool   // whether the Mesh declares networks
	partner        string // a namespace of the rival that has documents in both worlds; may be empty

	// These fields describe the step that is being generated.
	namespace string
	rival     bool
	claims    []claim

	serial    int                 // makes names and addresses unique
	deploys   int                 // the number of idempotency keys that the trusted editors have used
	documents []spec.Key          // the documents that have been written
	methods   map[string][]string // the attestation methods of each workload
	hostUsers map[string]string   // by "namespace/host", the name of the document that declares the host
	instances []instance
	objects   []object
	released  []object // the pods and Services that have given up their addresses
}

// generate returns the history for a seed. Rare features depend on the seed's remainders instead of on chance, so
// that every run of consecutive seeds includes them.
func generate(seed uint64) history {
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0)), methods: map[string][]string{}, hostUsers: map[string]string{}}
	for _, i := range g.Perm(len(rivalNamespaces))[:2] {
		g.rivals = append(g.rivals, rivalNamespaces[i])
	}
	g.hosts = []string{
		g.pick("web", "web.shop", "api.shop", "db.shop", "web.shop.svc.cluster.local"),
		g.pick("web.", "api.") + g.rivals[0],
		g.pick("api.shop.example", "api.example.org", "api."+g.rivals[1]),
		g.pick("api.pay", "web.pay", "api.pay.example", "api.rival.example"),
	}
	g.attestation, g.acceptsPercent = []string{claimCA, claimAccount, claimSubject, claimSPIRE}[seed%4], []int{0, 10, 70}[seed%3]
	g.hasSites = seed%13 >= 8
	g.actAs(mesh)
	g.write(spec.KindIdentityProvider, "")
	g.write(spec.KindMesh, "")
	if g.chance(40) { // the trusted namespaces can refer to these documents, and the rival can change them later
		g.namespace = g.rivals[0]
		g.addServices()
		g.partner = g.rivals[0]
	}
	if seed%11 == 0 {
		g.actAs(g.rivals[1])
		g.flood()
	}
	founders := []string{shop, pay, g.rivals[0], g.rivals[1]}
	phases := []func(){g.addServices, g.addGrants}
	if g.public = seed%7 < 3; g.public {
		phases = append(phases, g.addIngress, g.addRoutes)
	}
	for _, phase := range phases {
		for _, i := range g.Perm(len(founders)) {
			g.actAs(founders[i])
			phase()
		}
	}
	if seed%7 >= 4 {
		g.shareEgress(founders[:3])
	}
	for half := range 2 {
		g.checkpoint()
		for range 45 {
			g.actAs(g.pick(shop, shop, shop, shop, pay, mesh, g.rivals[0], g.rivals[0], g.rivals[0], g.rivals[0], g.rivals[1]))
			g.act()
		}
		if seed%5 == 0 && half == 1 {
			g.handOverAddress()
		}
		g.steps = append(g.steps, step{text: "the worlds are compared"})
	}
	return g.history
}

func (g *generator) actAs(namespace string) {
	g.namespace, g.rival = namespace, slices.Contains(g.rivals, namespace)
}

// addServices adds the first documents of a namespace.
func (g *generator) addServices() {
	g.write(spec.KindWorkload, "web")
	g.write(spec.KindWorkload, "api")
	g.write(spec.KindService, "ext")
}

func (g *generator) addGrants() {
	for _, name := range kinds[spec.KindGrant].names[:3] {
		g.write(spec.KindGrant, name)
	}
	g.write(spec.KindServiceRoute, "web")
}

// act adds a random step.
func (g *generator) act() {
	var choices []func()
	for _, name := range spec.Kinds() {
		weight := kinds[name].weight
		if kind, _ := spec.LookupKind(name); kind.MeshOnly() && g.namespace != mesh {
			weight = 0
			if g.rival && g.chance(30) {
				weight = 1
			}
		} else if g.namespace == mesh {
			weight = kinds[name].weightInMesh
		} else if name == spec.KindEdgeRoute && !g.public {
			weight = 0
		}
		choices = append(choices, slices.Repeat([]func(){func() { g.write(name, "") }}, weight)...)
	}
	for _, a := range actions {
		if g.namespace != mesh || a.inMesh {
			choices = append(choices, slices.Repeat([]func(){func() { a.generate(g, a.name) }}, a.weight)...)
		}
	}
	choices[g.IntN(len(choices))]()
}

// newStep returns a step with the claims that were made since the previous step.
func (g *generator) newStep(action, property string) step {
	s := step{namespace: g.namespace, rival: g.rival, action: action, claims: g.claims, property: property}
	g.claims = nil
	return s
}

// add appends a step to the history.
func (g *generator) add(action, property, text string, run func(*world) outcome) {
	s := g.newStep(action, property)
	s.text, s.run = g.namespace+": "+text, run
	g.steps = append(g.steps, s)
}

// editor returns the admin who performs the current step.
func (g *generator) editor() string {
	if slices.Contains(g.rivals, g.namespace) {
		return rivalEditor
	}
	return g.namespace
}

// target returns the namespace that the current step acts on. The rival sometimes tries another one.
func (g *generator) target() string {
	if g.rival && g.chance(5) {
		return g.pick(shop, mesh)
	}
	return g.namespace
}

func (g *generator) claim(category, value string) string {
	g.claims = append(g.claims, claim{category, value})
	return value
}

func (g *generator) next() int {
	g.serial++
	return g.serial
}

func (g *generator) chance(percent int) bool { return g.IntN(100) < percent }

func (g *generator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

// maybe returns a formatted YAML field with the given probability, and "" otherwise.
func (g *generator) maybe(percent int, format string, args ...any) string {
	if !g.chance(percent) {
		return ""
	}
	return fmt.Sprintf(format, args...)
}

// pickFrom returns a random item that satisfies a condition, or false if there is none.
func pickFrom[T any](g *generator, items []T, ok func(T) bool) (item T, found bool) {
	items = slices.DeleteFunc(slices.Clone(items), func(i T) bool { return !ok(i) })
	if len(items) == 0 {
		return item, false
	}
	return items[g.IntN(len(items))], true
}

// mapping returns a YAML mapping of the fields that are not empty.
func mapping(fields ...string) string {
	return "{" + strings.Join(slices.DeleteFunc(fields, func(f string) bool { return f == "" }), ", ") + "}"
}
