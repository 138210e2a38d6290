package onboard

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// application is the software behind one Workload.
type application struct {
	ref     spec.Ref             // the name is a proposal until addApplications has run
	account *spec.ServiceAccount // nil on a host
	ports   []*port
	// These fields report whether running pods without and with a sidecar were seen.
	outside, inside bool
}

// port is a TCP port of an application.
type port struct {
	choice
	number uint32
	name   string
	source string   // the object or process that serves the port
	public []string // see clues.public
	chosen bool     // the user has set the protocol
}

// maxPorts is the number of ports that a Workload can serve.
const maxPorts = 32

func (a *application) port(number uint32) *port {
	if i := slices.IndexFunc(a.ports, func(p *port) bool { return p.number == number }); i >= 0 {
		return a.ports[i]
	}
	return nil
}

// The add method adds a port, or merges it with the port of the same number.
func (a *application) add(p *port) {
	have := a.port(p.number)
	if have == nil {
		a.ports = append(a.ports, p)
		return
	}
	if have.protocol != p.protocol {
		have.name = ""
	}
	have.choice, have.public = have.merge(p.choice, have.source, p.source), append(have.public, p.public...)
}

// addApplications adds the Workloads and the temporary documents of the applications.
func (g *generator) addApplications(apps []*application) error {
	existing := map[*application]*spec.Document{}
	for _, a := range apps {
		if d := g.workloadOf(a); d != nil {
			existing[a], a.ref = d, d.Ref()
		} else {
			a.ref.Name = g.freeWorkloadName(a.ref)
			g.reserved[a.ref] = true
		}
	}
	if err := setPorts(apps, g.Ports); err != nil {
		return err
	}
	for _, a := range apps {
		if d := existing[a]; d == nil || d.GetWorkload() != nil { // the account of a gateway needs nothing
			g.addWorkload(a, d)
		}
	}
	g.nameImplicitPorts()
	return nil
}

// workloadOf returns the existing document that gives an application its identity, or nil.
func (g *generator) workloadOf(a *application) *spec.Document {
	for _, d := range g.existing {
		account, inPods := d.ServiceAccount()
		if a.account != nil && inPods && account == *a.account || a.account == nil && d.GetWorkload() != nil && d.Ref() == a.ref {
			return d
		}
	}
	return nil
}

func (g *generator) freeWorkloadName(ref spec.Ref) string {
	return freeName(ref.Name, func(name string) bool {
		return g.reserved[spec.Ref{Namespace: ref.Namespace, Name: name}] || slices.ContainsFunc([]string{spec.KindWorkload, spec.KindService, spec.KindEdgeGateway}, func(kind string) bool {
			return g.byKey[spec.Key{Kind: kind, Namespace: ref.Namespace, Name: name}] != nil
		})
	})
}

// freeName converts text to a valid name, and appends a number if the name is taken.
func freeName(text string, taken func(string) bool) string {
	base := cmp.Or(strings.Join(words(text), "-"), "app")
	for i := 1; ; i++ {
		suffix := ""
		if i > 1 {
			suffix = fmt.Sprint("-", i)
		}
		if name := strings.TrimRight(base[:min(len(base), 63-len(suffix))], "-") + suffix; !taken(name) {
			return name
		}
	}
}

// setPorts applies the user's port settings.
func setPorts(apps []*application, settings []PortSetting) error {
	for _, s := range settings {
		var all []string
		found := false
		for _, a := range apps {
			all = append(all, a.ref.String())
			if s.Workload != a.ref.Name && s.Workload != a.ref.String() {
				continue
			}
			if found = true; a.port(s.Port) == nil {
				a.add(&port{number: s.Port, source: "--port"})
			}
			p := a.port(s.Port)
			p.choice, p.chosen = choice{protocol: s.Protocol}, true
		}
		if !found {
			return errorf("the Workloads are "+strings.Join(all, ", "), "--port names the unknown Workload %s", s.Workload)
		}
	}
	return nil
}

// addWorkload adds an application's Workload and opens its ports. An existing Workload keeps all of its settings, and
// only gains the ports that it lacks.
func (g *generator) addWorkload(a *application, existing *spec.Document) {
	d := newDocument(spec.KindWorkload, a.ref)
	w := &ztv1.Workload{}
	if existing != nil {
		d.Metadata, w = proto.CloneOf(existing.GetMetadata()), proto.CloneOf(existing.GetWorkload())
	} else if a.account != nil {
		k := &ztv1.KubernetesEvidence{Cluster: a.account.Cluster}
		if a.account.Namespace != a.ref.Namespace {
			k.Namespace = a.account.Namespace
		}
		if a.account.Name != a.ref.Name {
			k.ServiceAccount = a.account.Name
		}
		w.Attest = &ztv1.Attest{Kubernetes: k}
	}
	d.Spec = &ztv1.Document_Workload{Workload: w}
	g.put(d)
	if w.GetOtherDestinations() == "refuse" && a.outside {
		g.notes.add(Warning, "remove the field until \"ztctl suggest\" has declared the destinations", "Workload %s sets otherDestinations: refuse, so its calls to destinations outside the mesh will fail", a.ref)
	}

	slices.SortFunc(a.ports, func(p, q *port) int { return cmp.Compare(p.number, q.number) })
	for _, p := range a.ports {
		g.addPort(a, w, p, existing != nil)
	}
	for i, served := range w.Serves {
		var public []string
		if p := a.port(served.Port); p != nil {
			public = p.public
		}
		var before *ztv1.Port
		if existing != nil && i < len(existing.GetWorkload().Serves) {
			before = existing.GetWorkload().Serves[i]
		}
		g.open(a, target{a.ref, served}, before, public)
	}
}

func (g *generator) addPort(a *application, w *ztv1.Workload, p *port, exists bool) {
	i := slices.IndexFunc(w.Serves, func(served *ztv1.Port) bool {
		return served.Port == p.number || strings.HasSuffix(served.Target, fmt.Sprint(":", p.number))
	})
	setting := func(protocol string) string { return fmt.Sprintf("--port %s:%d=%s", a.ref.Name, p.number, protocol) }
	switch {
	case i >= 0:
		served := w.Serves[i]
		have := served.Protocol
		if served.ServerFirst {
			have = serverFirst
		}
		if p.chosen && have != p.protocol {
			setProtocol(served, p.protocol)
		} else if have != p.protocol && p.guess == "" && !a.inside && (p.protocol == serverFirst || served.Protocol != protocolTCP) {
			g.notes.add(Warning, "to change the Workload, add "+setting(p.protocol), "port %d of the existing Workload %s is %s, but %s suggests %s", p.number, a.ref, have, p.source, p.protocol)
		}
		return
	case p.number == spec.EgressPort || a.account != nil && slices.Contains(spec.SidecarPorts, p.number):
		g.notes.add(Warning, "move the application to another port", "%s uses port %d, which is reserved for the proxy", p.source, p.number)
		return
	case len(w.Serves) == maxPorts:
		g.notes.add(Warning, "split the application into several identities", "calls to port %d of %s will fail, because Workload %s already has %d ports", p.number, p.source, a.ref, maxPorts)
		return
	}
	taken := func(name string) bool {
		return slices.ContainsFunc(w.Serves, func(served *ztv1.Port) bool { return served.Name == name }) || exists && g.wouldBeGranted(a.ref, name)
	}
	name := strings.Join(words(p.name), "-")
	if name == "" || taken(name) {
		name = fmt.Sprintf("%s-%d", cmp.Or(name, strings.Replace(p.protocol, serverFirst, protocolTCP, 1)), p.number)
	}
	served := &ztv1.Port{Name: freeName(name, taken), Port: p.number}
	setProtocol(served, p.protocol)
	if others := slices.DeleteFunc(slices.Clone(w.Serves), isTCPPort); exists && len(others) > 0 && !isTCPPort(served) &&
		!slices.ContainsFunc(others, func(o *ztv1.Port) bool { return o.Port < served.Port }) {
		g.notes.add(Warning, "add the port's name to the host name in those callers", "callers that use the explicit proxy port with the host %s.%s.mesh will reach the new port %d, because it is the lowest",
			a.ref.Name, a.ref.Namespace, p.number)
	}
	w.Serves = append(w.Serves, served)
	if exists {
		g.notes.add(Info, "", "added port %d to the existing Workload %s", p.number, a.ref)
	}
	if p.guess != "" {
		g.notes.add(Guess, "", "%s:%d is %s, because %s", a.ref, p.number, p.protocol, p.guess)
		g.guessed = cmp.Or(g.guessed, setting(protocolHTTP))
	}
}

// setProtocol sets a port's protocol. No manifest shows whether an HTTP port receives WebSockets or encoded slashes,
// so the port accepts both. Grants still decide who may send them.
func setProtocol(p *ztv1.Port, protocol string) {
	p.Protocol, p.ServerFirst, p.Upgrades, p.EncodedSlashes = protocol, false, nil, ""
	switch protocol {
	case serverFirst:
		p.Protocol, p.ServerFirst = protocolTCP, true
	case protocolHTTP:
		p.Upgrades, p.EncodedSlashes = []string{"websocket"}, "allow"
	case protocolHTTP2:
		p.EncodedSlashes = "allow"
	}
}
