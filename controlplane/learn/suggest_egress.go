package learn

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// maxServers limits the number of servers outside the mesh for which a Learner suggests documents.
	maxServers = 4096
	// maxUses limits the number of distinct calls that a Learner tracks for each of those servers.
	maxUses = 4096
	// maxUDPDestinations is the maximum length of a Workload's udpDestinations field.
	maxUDPDestinations = 64
	// plaintextPeriod is the lifetime of a suggested Exception for a server without TLS.
	plaintextPeriod = 90 * 24 * time.Hour
)

// server identifies a name or address outside the mesh that the workloads of one namespace call.
type server struct {
	namespace, host string
	address         netip.Addr
}

// use describes the calls from one workload to one port of a server.
type use struct {
	caller           spec.Ref
	port             uint32
	protocol, method string
	traits
	owner string // the mesh service that the dialed address belongs to, if any
}

func (s server) dial(u use) policy.Dial {
	return policy.Dial{Host: s.host, Address: s.address, Port: u.port, Protocol: u.protocol}
}

// addDestination records a call that leaves the mesh and that no grant allows.
func (l *Learner) addDestination(r traffic.Request, o outcome) {
	caller, _ := l.judge.ix.WorkloadOf(r.Caller)
	// A Service and a Grant for a call that passes today add no access.
	asked := o.reason == policy.ReasonPassed || l.options.Denied || l.options.Passed && r.Verdict != traffic.Denied
	if !l.options.Destinations || l.options.Shadow || !asked || cmp.Or(l.options.Namespace, caller.Namespace) != caller.Namespace ||
		l.judge.workload(caller) == nil || r.Dialed.Protocol == policy.UDP && l.judge.allowsUDP(caller, r.Dialed) {
		return
	}
	s, u := server{caller.Namespace, r.Dialed.Host, r.Dialed.Address}, use{caller, r.Dialed.Port, r.Dialed.Protocol, "", traitsOf(r), ""}
	if r.Dialed.Address.IsValid() && len(l.judge.ix.Backends(r.Service)) > 0 {
		u.owner = r.Service.String()
	}
	if u.protocol == policy.HTTP {
		u.method = r.Method
	}
	if l.servers[s] == nil && len(l.servers) < maxServers {
		l.servers[s] = map[use]bool{}
	}
	if uses := l.servers[s]; uses != nil && len(uses) < maxUses {
		uses[u] = true
	}
}

// destinations collects the changes that allow the calls to servers outside the mesh.
type destinations struct {
	*Learner
	now            time.Time
	grants, others namer // "others" has the names of Services, Workloads and Exceptions

	changes  []Change
	skipped  []Skipped
	existing map[spec.Ref][]use // the calls that need a grant for an existing service
	accepts  map[spec.Ref][]string
	udp      map[spec.Ref][]string

	reused   map[spec.Ref][]use    // the calls to the current server that an existing service will admit, by service
	warnings map[spec.Ref][]string // the warnings about such calls, by service
	unread   []string              // the destinations of HTTP services whose requests the proxy has not read
}

// destinationChanges returns the changes for the calls that addDestination has recorded, and the destinations that get
// none.
func (l *Learner) destinationChanges(grants namer, now time.Time) ([]Change, []Skipped) {
	if len(l.servers) == 0 {
		return nil, nil
	}
	x := &destinations{
		Learner: l, now: now, grants: grants, others: namer{},
		existing: map[spec.Ref][]use{}, accepts: map[spec.Ref][]string{}, udp: map[spec.Ref][]string{},
		reused: map[spec.Ref][]use{}, warnings: map[spec.Ref][]string{},
	}
	for _, d := range l.judge.docs {
		x.others[d.Ref()] = x.others[d.Ref()] || d.GetGrant() == nil
	}
	for _, s := range slices.SortedFunc(maps.Keys(l.servers), func(a, b server) int {
		return cmp.Or(cmp.Compare(a.namespace, b.namespace), cmp.Compare(a.host, b.host), a.address.Compare(b.address))
	}) {
		all := slices.SortedFunc(maps.Keys(l.servers[s]), compareUses)
		x.declare(s, slices.DeleteFunc(slices.Clone(all), func(u use) bool { return !x.needsService(s, u, all) }))
		for service, uses := range x.reused {
			e, _ := l.judge.ix.External(service)
			x.warnings[service] = append(x.warnings[service], x.warningsFor(s, kindOfExisting(e), uses)...)
		}
		clear(x.reused)
	}
	for _, service := range slices.SortedFunc(maps.Keys(x.existing), spec.Ref.Compare) {
		e, _ := l.judge.ix.External(service)
		kind := kindOfExisting(e)
		x.changes = append(x.changes, Change{Grants: x.grantsFor(service, withWebSockets(kind, x.existing[service]), forwardsBytes(kind)), Warnings: x.warnings[service]})
	}
	x.editWorkloads()
	x.warnOfUnread()
	return x.changes, x.skipped
}

func compareUses(a, b use) int {
	return cmp.Or(cmp.Compare(a.port, b.port), a.caller.Compare(b.caller), cmp.Compare(a.protocol, b.protocol), cmp.Compare(a.method, b.method))
}

// needsService reports whether calls need a new Service. If they do not, it records what they need instead. The last
// parameter holds all calls to the server.
//
// Only DNS lookups reveal that a plain request went through a forward proxy. Pods and refused requests have none on record,
// so they can get a useless Service with the URL's host and the forward proxy's port.
func (x *destinations) needsService(s server, u use, all []use) bool {
	ix, d := x.judge.ix, s.dial(u)
	service, exists := ix.ExternalDialed(u.caller, d)
	switch why, owner := ix.WhyNotDeclarable(u.caller, d), cmp.Or(u.owner, x.excluded[netip.AddrPortFrom(d.Address, uint16(d.Port))]); {
	case u.method != "" && !listsMethod(u.method) && !(u.method == "CONNECT" && u.reached): // a grant without methods would let the caller choose to get all of them
		x.skip(d, fmt.Sprintf("a Grant cannot list the method %.32q", u.method))
	case strings.Contains(d.Host, "*"):
		x.skip(d, "a Service would read the name as a wildcard")
	case u.method != "" && why == "" && neverResolved(u, all):
		x.skip(d, fmt.Sprintf("%s sent requests for this host to an address that it had not resolved from the name, and that may belong to a forward proxy, "+
			"whose Grant would open every host; if the application does call this host, write the Service and the Grant yourself", u.caller))
	case exists:
		x.useExisting(service, d, u)
	case why != "":
		x.skip(d, why)
	case d.Protocol == policy.UDP:
		x.udp[u.caller] = append(x.udp[u.caller], d.String())
	case owner != "":
		x.skip(d, "the address belongs to "+owner+", so the calls need only a Grant for that service")
	default:
		return true
	}
	return false
}

// useExisting records what the calls to an existing service lack. It never suggests a second grant for a caller,
// because that grant would bypass the restrictions of the first.
func (x *destinations) useExisting(service spec.Ref, d policy.Dial, u use) {
	ix := x.judge.ix
	e, _ := ix.External(service)
	granted := slices.ContainsFunc(ix.Externals(u.caller), func(e policy.External) bool { return e.Service == service })
	hints := strings.Join(ix.RemedyDial(u.caller, d, policy.Request{Method: u.method, Upgrade: u.upgrade, Time: x.now}), "; ")
	switch {
	case misfit(e, u) != "":
		x.skip(d, misfit(e, u))
	case ix.Unaccepted(u.caller, service):
		x.accepts[u.caller] = append(x.accepts[u.caller], service.String())
		x.reused[service] = append(x.reused[service], u)
	case granted && !ix.RoutesByAddress() && ix.PassesDial(u.caller, service): // nothing is missing
	case granted, cmp.Or(x.options.Namespace, service.Namespace) != service.Namespace:
		x.skip(d, hints)
	case !x.callsAllOf(e, u.caller):
		x.skip(d, fmt.Sprintf("%s also covers hosts or ports that %s has not called; if it may call all of them, "+
			"add a Grant with \"from: {workloads: [%[2]s]}, to: {services: [%s]}\"", service, u.caller, service.Name))
	default:
		x.existing[service], x.reused[service] = append(x.existing[service], u), append(x.reused[service], u)
	}
}

// callsAllOf reports whether a caller's recorded calls include every host and port that a grant for a service allows.
func (x *destinations) callsAllOf(e *policy.External, caller spec.Ref) bool {
	var servers []server
	for _, host := range e.Hosts {
		if strings.Contains(host, "*") {
			return false
		}
		servers = append(servers, server{namespace: caller.Namespace, host: host})
	}
	for _, addresses := range e.Addresses {
		if !addresses.IsSingleIP() {
			return false
		}
		servers = append(servers, server{namespace: caller.Namespace, address: addresses.Addr()})
	}
	return e.PortRanges == nil && !slices.ContainsFunc(servers, func(s server) bool {
		called := map[uint32]bool{}
		for u := range x.servers[s] {
			if u.caller != caller || u.protocol == policy.UDP {
				continue
			}
			if u.protocol == policy.HTTP && u.port == 80 && !slices.Contains(e.Ports, u.port) {
				u.port = e.Port
			}
			called[u.port] = true
		}
		return slices.ContainsFunc(e.Ports, func(port uint32) bool { return !called[port] })
	})
}

func (x *destinations) skip(d policy.Dial, why string) {
	if s := (Skipped{Destination: d.String(), Why: why}); !slices.Contains(x.skipped, s) {
		x.skipped = append(x.skipped, s)
	}
}

// declare adds the Services for the calls to a server, which are sorted by port. A grant covers all ports of a service,
// so ports share a Service only if they have the same kind and the same callers.
func (x *destinations) declare(s server, uses []use) {
	type group struct {
		kind  string
		ports []uint32
		uses  []use
	}
	var groups []*group
	open := map[string]*group{}
	plain := slices.ContainsFunc(uses, func(u use) bool { return u.port == 80 && u.protocol == policy.HTTP }) || x.hasPlainService(s, uses)
	for len(uses) > 0 {
		n := slices.IndexFunc(uses, func(u use) bool { return u.port != uses[0].port })
		if n < 0 {
			n = len(uses)
		}
		kind := kindOf(s, uses[:n])
		if kind == ownTLS && plain {
			kind = tlsAsTCP // an HTTP service on port 443 would receive the requests for port 80, which name no port
		}
		k := fmt.Sprint(kind, methodsByCaller(uses[:n], false))
		if open[k] == nil || len(open[k].ports) == maxPorts {
			open[k] = &group{kind: kind}
			groups = append(groups, open[k])
		}
		open[k].ports, open[k].uses, uses = append(open[k].ports, uses[0].port), append(open[k].uses, uses[:n]...), uses[n:]
	}
	for _, g := range groups {
		name := strings.NewReplacer(".", "-", ":", "-").Replace(cmp.Or(s.host, "ip-"+s.address.StringExpanded()))
		if len(groups) > 1 {
			name += fmt.Sprintf("-%d", g.ports[0])
		}
		ref := spec.Ref{Namespace: s.namespace, Name: x.others.free(s.namespace, name)}
		c := x.service(ref, s, g.kind, g.ports)
		c.Grants = x.grantsFor(ref, withWebSockets(g.kind, g.uses), forwardsBytes(g.kind))
		c.Warnings = append(c.Warnings, x.warningsFor(s, g.kind, g.uses)...)
		x.changes = append(x.changes, c)
	}
}

// hasPlainService reports whether an existing service receives the plain requests of a server's callers.
func (x *destinations) hasPlainService(s server, uses []use) bool {
	return slices.ContainsFunc(uses, func(u use) bool {
		_, found := x.judge.ix.ExternalDialed(u.caller, s.dial(use{port: 80, protocol: policy.HTTP}))
		return found
	})
}

// service returns a change with a new external Service and the Exception that the Service needs.
func (x *destinations) service(ref spec.Ref, s server, kind string, ports []uint32) Change {
	e := &ztv1.External{Hosts: []string{s.host}, Ports: ports}
	if s.host == "" {
		e.Hosts, e.Addresses = nil, []string{s.address.String()}
	}
	if len(ports) == 1 {
		e.Port, e.Ports = ports[0], nil
	}
	c := Change{
		Destination: policy.Dial{Host: s.host, Address: s.address, Port: ports[0]}.String(),
		Documents:   []*spec.Document{newDocument(spec.KindService, ref)},
	}
	c.Documents[0].Spec = &ztv1.Document_Service{Service: &ztv1.Service{External: e}}
	switch kind {
	case ownTLS:
		e.Tls = &ztv1.ExternalTLS{Passthrough: true}
	case tlsAsTCP:
		e.Protocol, e.Tls = policy.TCP, &ztv1.ExternalTLS{Passthrough: true}
	case anyBytes, noWaiting:
		e.Protocol, e.Tls = policy.TCP, &ztv1.ExternalTLS{Passthrough: true}
		c.Notes = []string{"The proxy forwards these connections unchanged and cannot verify that they use TLS."}
		if e.ServerFirst = kind == noWaiting; e.ServerFirst {
			c.Notes = append(c.Notes, "serverFirst keeps the proxy from waiting for an SNI, because the records do not show that the client starts with enough data.")
		}
	case plainHTTP, plainHTTP2, plainTCP:
		e.Tls = &ztv1.ExternalTLS{Disabled: true}
		if kind == plainHTTP2 {
			e.Protocol = policy.HTTP2
		} else if kind == plainTCP && s.host != "" {
			e.Protocol = policy.TCP
		}
		c.Notes = []string{"The applications send plain HTTP, so this Service disables TLS and needs the following Exception."}
		if kind != plainTCP {
			c.Notes = append(c.Notes, "If the server supports TLS, set its TLS port, and remove the tls field and the Exception. The proxy then adds TLS.")
		}
		exception := newDocument(spec.KindException, spec.Ref{Namespace: ref.Namespace, Name: x.others.free(ref.Namespace, "plaintext-"+ref.Name)})
		exception.Spec = &ztv1.Document_Exception{Exception: &ztv1.Exception{
			Finding: spec.FindingPlaintextEgress, Subject: ref.Name, Owner: ref.Namespace,
			Reason: "applications called this server without TLS before it was declared",
			Until:  timestamppb.New(x.now.Add(plaintextPeriod).UTC().Truncate(24 * time.Hour)),
		}}
		c.Documents = append(c.Documents, exception)
	}
	return c
}

// listsMethod reports whether the grant for an external service can list a method.
func listsMethod(method string) bool {
	_, err := spec.ParseRequest(method+" a/b /", "")
	return err == nil && method != "WS"
}

// methodsByCaller returns the sorted HTTP methods that each caller needs, separated by spaces. The value is empty if a
// caller needs a grant without methods.
func methodsByCaller(uses []use, tcp bool) map[spec.Ref]string {
	methods := map[spec.Ref][]string{}
	for _, u := range uses {
		if tcp || !listsMethod(u.method) {
			u.method = ""
		}
		methods[u.caller] = append(methods[u.caller], u.method)
	}
	out := map[spec.Ref]string{}
	for caller, list := range methods {
		if out[caller] = strings.Join(sortedSet(list), " "); slices.Contains(list, "") {
			out[caller] = ""
		}
	}
	return out
}

// grantsFor returns the grants for the calls to a service. Callers that need the same methods share a grant.
func (x *destinations) grantsFor(service spec.Ref, uses []use, tcp bool) (grants []*spec.Document) {
	var shapes []shape
	isWebSocket := func(u use) bool { return !tcp && u.upgrade == webSocket }
	for _, u := range uses {
		if isWebSocket(u) {
			shapes = append(shapes, shape{namespace: service.Namespace, callers: []string{u.caller.String()}, services: []string{service.Name}, upgrade: webSocket})
		}
	}
	for caller, methods := range methodsByCaller(slices.DeleteFunc(slices.Clone(uses), isWebSocket), tcp) {
		shapes = append(shapes, shape{namespace: service.Namespace, callers: []string{caller.String()}, services: []string{service.Name}, methods: strings.Fields(methods)})
	}
	for _, s := range merge(shapes, maxListed, func(s *shape) *[]string { return &s.callers }) {
		grants = append(grants, s.grant(x.judge.ix, x.grants.free(s.namespace, s.name()), nil))
	}
	return grants
}

// editWorkloads adds one change for each Workload that must accept services or list UDP destinations.
func (x *destinations) editWorkloads() {
	callers := slices.AppendSeq(slices.Collect(maps.Keys(x.accepts)), maps.Keys(x.udp))
	slices.SortFunc(callers, spec.Ref.Compare)
	for _, caller := range slices.Compact(callers) {
		d := &spec.Document{Document: proto.CloneOf(x.judge.workload(caller).Document)}
		w, accepts, udp := d.GetWorkload(), sortedSet(x.accepts[caller]), sortedSet(x.udp[caller])
		why := ""
		if len(w.UdpDestinations)+len(udp) > maxUDPDestinations {
			why = fmt.Sprintf("%s sends UDP packets to more than %d destinations; list their CIDR ranges in udpDestinations", caller, maxUDPDestinations)
		} else if len(udp) > 0 && w.OtherDestinations != "refuse" { // the field is invalid until then
			why = fmt.Sprintf(`%s sends UDP packets; when you set "otherDestinations: refuse", also set udpDestinations: ["%s"]`, caller, strings.Join(udp, `", "`))
		}
		if why != "" {
			x.skipped, udp = append(x.skipped, Skipped{Destination: udp[0], Why: why}), nil
		}
		c := Change{Documents: []*spec.Document{d}}
		if w.AcceptExternal = append(w.AcceptExternal, accepts...); len(accepts) > 0 {
			c.Destination = accepts[0]
			for _, name := range accepts {
				service, _ := spec.ParseRef(name, "") // the name comes from a Ref
				c.Warnings = append(c.Warnings, x.warnings[service]...)
			}
			c.Notes = append(c.Notes, "acceptExternal gains "+strings.Join(accepts, ", ")+
				". Accept a service only if you trust its namespace, which then decides where these calls go.")
		}
		if w.UdpDestinations = append(w.UdpDestinations, udp...); len(udp) > 0 {
			c.Destination, c.Notes = udp[0], append(c.Notes, "udpDestinations gains "+strings.Join(udp, ", ")+".")
		}
		if c.Notes != nil {
			x.changes = append(x.changes, c)
		}
	}
}

func newDocument(kind string, ref spec.Ref) *spec.Document {
	return &spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: kind, Metadata: &ztv1.Metadata{Namespace: ref.Namespace, Name: ref.Name},
	}}
}

// located returns a call to a destination outside the mesh as a call to the external service that it selects in this
// spec. The Service is zero if it selects none. Other requests are returned unchanged.
func (j *Judge) located(r traffic.Request) traffic.Request {
	if !r.IsDial() {
		return r
	}
	caller, _ := j.ix.WorkloadOf(r.Caller)
	k := dialKey{caller, r.Dialed}
	service, known := j.dialed[k]
	if !known {
		if service, _ = j.ix.ExternalDialed(caller, r.Dialed); len(j.dialed) < maxGroups {
			j.dialed[k] = service
		}
	}
	r.Service, r.Port, r.Host = service, spec.ExternalPort, ""
	if r.TCP = r.Dialed.Protocol != policy.HTTP || j.protocol(service, r.Port) == policy.TCP; r.TCP {
		r.Method, r.Path, r.Upgrade = "", "", ""
	}
	return r
}

type dialKey struct {
	caller spec.Ref
	policy.Dial
}

// evaluateDial returns the outcome for a call to a destination outside the mesh.
func (j *Judge) evaluateDial(r traffic.Request) outcome {
	if r = j.located(r); r.Dialed.OtherHost && !r.TCP { // only the Host selects an HTTP service
		r.Service = spec.Ref{}
	}
	caller, _ := j.ix.WorkloadOf(r.Caller)
	switch {
	case !r.Explicit && j.ix.PassesDial(caller, r.Service), r.Dialed.Protocol == policy.UDP && j.allowsUDP(caller, r.Dialed):
		return outcome{ways: ways{nil}, reason: policy.ReasonPassed}
	case r.Service == (spec.Ref{}) && r.Explicit:
		return outcome{reason: policy.ReasonDefault}
	case r.Service == (spec.Ref{}):
		return outcome{reason: policy.ReasonRefused}
	case j.ix.Unaccepted(caller, r.Service) && (r.TCP || !r.Explicit):
		return outcome{reason: policy.ReasonNotAccepted}
	case !lacksPath(r):
		return j.evaluateAt(r.Service, &r)
	}
	// The records of passed requests have no path, so any rule for the method may match.
	r.Path, r.Method = "/", cmp.Or(r.Method, "GET")
	o := j.evaluateAt(r.Service, &r)
	granted := slices.ContainsFunc(j.ix.Externals(caller), func(e policy.External) bool {
		return e.Service == r.Service && slices.ContainsFunc(e.Rules, func(rule policy.Rule) bool {
			return (rule.Methods == nil || slices.Contains(rule.Methods, r.Method)) && (rule.Upgrades == nil && r.Upgrade == "" || slices.Contains(rule.Upgrades, r.Upgrade))
		})
	})
	if granted && reason.Parse(o.reason).Kind != reason.Block && !slices.ContainsFunc(o.matches, func(m match) bool { return m.rule.Paths == nil }) {
		o.ways, o.matches = ways{{{about: "its path"}}}, nil
	}
	return o
}

// lacksPath reports whether a located call is an HTTP request whose path was not recorded.
func lacksPath(r traffic.Request) bool { return r.IsDial() && !r.TCP && r.Path == "" }

// workload returns the document of a workload, or nil.
func (j *Judge) workload(ref spec.Ref) *spec.Document {
	if j.workloads == nil {
		j.workloads = map[spec.Ref]*spec.Document{}
		for _, d := range j.docs {
			if d.GetWorkload() != nil {
				j.workloads[d.Ref()] = d
			}
		}
	}
	return j.workloads[ref]
}

// allowsUDP reports whether a Workload refuses other destinations, but allows UDP packets to the given one.
func (j *Judge) allowsUDP(caller spec.Ref, d policy.Dial) bool {
	w, found := j.ix.Workload(caller)
	return found && w.Intercept.RefuseOthers && (!j.ix.RefusesUDP(w) || slices.ContainsFunc(w.UDPDestinations, func(entry string) bool {
		addresses, port, ok := names.RangeAndPort(entry)
		return ok && uint32(port) == d.Port && addresses.Contains(d.Address)
	}))
}

// ExcludeAddresses prevents suggestions for the given addresses and ports, which belong to the mesh itself. The map's
// values name their owners.
func (l *Learner) ExcludeAddresses(owners map[netip.AddrPort]string) { l.excluded = owners }
