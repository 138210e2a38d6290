package onboard

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// A Listener is a socket that accepts connections or packets on a host.
type Listener struct {
	Address netip.AddrPort
	UDP     bool
	User    string // the name of the Unix user, or the user ID if it has no name
	Process string // empty if unknown
	// Ephemeral reports whether the kernel may have chosen the port, because it is in the ephemeral range and not reserved.
	Ephemeral bool
	// InArguments reports whether the port's number appears on the command line of the process.
	InArguments bool
	// Observed is the protocol that Probe has seen, or "".
	Observed string
}

// HostOptions select the applications of a host.
type HostOptions struct {
	// Users lists the Unix users whose ports to onboard. The default is every user that listens on a port.
	Users []string
	// Name puts all ports into one Workload. By default, each user gets a Workload.
	Name string
	// Addresses describes the host's addresses, which every Workload gets.
	Addresses HostAddresses
}

// infrastructure lists the programs that stay outside the mesh, so that an expired Exception cannot lock the
// administrators out of the host or the host out of the mesh.
var infrastructure = []string{"sshd", "dropbear", "systemd", "systemd-resolve", "rpcbind", "rpc.statd", "ztd", "ztagent", "envoy"}

// Selects reports whether the listener is a port of an application to onboard.
func (h HostOptions) Selects(l Listener) bool {
	return !l.UDP && !l.Address.Addr().IsLoopback() && !l.isInfrastructure() && (h.Users == nil || slices.Contains(h.Users, l.User))
}

func (l Listener) isInfrastructure() bool {
	return l.Address.Port() == 22 || slices.Contains(infrastructure, l.Process) || slices.Contains(infrastructure, l.User) ||
		strings.HasPrefix(l.User, "ztagent-") // the packages run each agent and its Envoy as such a user
}

func (l Listener) String() string {
	return l.Address.String() + " (" + cmp.Or(l.Process, "user "+l.User) + ")"
}

// program describes the process that listens.
func (l Listener) program() string {
	if l.Process == "" {
		return "a program of user " + l.User
	}
	return l.Process + " (user " + l.User + ")"
}

// Host returns the documents for the applications that listen on a host. An agent recognizes an application by its
// Unix user, so each user becomes one Workload in the only namespace of opts.
func Host(listeners []Listener, h HostOptions, opts Options) (*Result, error) {
	g := newGenerator(opts, &Objects{})
	g.peers = everywhere // the host's firewall keeps deciding who can connect
	apps, users := map[string]*application{}, map[*application][]string{}
	appOf := func(user string) *application {
		name := freeName(cmp.Or(h.Name, user), func(string) bool { return false })
		if apps[name] == nil {
			apps[name] = &application{ref: spec.Ref{Namespace: opts.Namespaces[0], Name: name}}
		}
		users[apps[name]] = append(users[apps[name]], user)
		return apps[name]
	}
	for _, user := range h.Users {
		appOf(user)
	}
	skipped := map[string][]string{} // by reason
	for _, l := range listeners {
		var reason string
		switch {
		case h.Users != nil && !slices.Contains(h.Users, l.User):
			continue
		case h.Selects(l):
			appOf(l.User).add(l.port())
			if l.Process == "docker-proxy" {
				g.notes.add(Warning, "see \"Containers\" in "+manual.URL("docs/concepts/interception.md"), "%s is a published port of a container, which needs its own agent setting", l)
			}
			continue
		case l.UDP:
			reason = "the mesh carries only TCP"
		case l.isInfrastructure():
			reason = "they belong to the system or to the mesh"
		default:
			reason = "other hosts cannot reach a loopback address"
		}
		skipped[reason] = append(skipped[reason], l.String())
	}
	for _, reason := range slices.Sorted(maps.Keys(skipped)) {
		g.notes.add(Info, "", "left these ports outside the mesh, because %s: %s", reason, phrase.List(sortedSet(skipped[reason]), maxListed))
	}
	if len(apps) == 0 {
		const hint = "start the application first, or name the Unix user of an application that only makes calls with --user"
		const problem = "no application listens on a TCP port that other hosts can reach"
		if !slices.ContainsFunc(g.existing, func(d *spec.Document) bool { return d.GetWorkload() != nil && d.Ref().Namespace == opts.Namespaces[0] }) {
			return nil, errorf(hint, problem)
		}
		g.notes.add(Warning, hint, "the output changes nothing, because "+problem) // the application may be restarting
	}
	list := slices.SortedFunc(maps.Values(apps), func(a, b *application) int { return a.ref.Compare(b.ref) })
	if err := g.addApplications(list); err != nil {
		return nil, err
	}
	for _, a := range list {
		g.addAddresses(a.ref, h.Addresses)
		names := sortedSet(users[a])
		if slices.Contains(names, "root") {
			g.notes.add(Warning, "run the application as its own user", "Workload %s has ports of root, but an agent cannot tell root's applications from the system", a.ref)
		}
		g.notes.add(Info, "", "the agent of Workload %s needs the setting intercept: [%s]", a.ref, strings.Join(names, ", "))
	}
	isNewException := func(k spec.Key) bool { return k.Kind == spec.KindException && g.byKey[k] == nil }
	if opts.Peers == nil && slices.ContainsFunc(slices.Collect(maps.Keys(g.out)), isNewException) {
		g.notes.add(Info, "to admit fewer, list the callers' ranges with --peers", "the Exceptions admit every address that the host's firewall admits")
	}
	return g.result(opts.Namespaces)
}

func (l Listener) port() *port {
	c := clues{number: uint32(l.Address.Port()), software: l.Process}
	p := &port{number: c.number, source: l.String(), choice: c.choose()}
	if l.Observed != "" {
		p.choice = choice{protocol: l.Observed}
	}
	if l.Ephemeral {
		p.ephemeral = &l
	}
	return p
}
