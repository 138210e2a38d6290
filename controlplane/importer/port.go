package importer

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/wellknown"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// The protocols of a Workload's ports.
const (
	protocolHTTP  = "http"
	protocolHTTP2 = "http2"
	protocolGRPC  = "grpc"
	protocolTCP   = "tcp"
)

const (
	maxPorts    = 32   // maximum number of ports in a Workload
	guessedPort = 8080 // port number to assume if the input does not specify one
)

// port is a TCP port of a pod or a workload.
type port struct {
	name        string
	number      uint32
	protocol    string // the ztmesh protocol; if the input does not specify one, empty until settleProtocol runs
	declared    string // the protocol that is declared to the source product, or "" if none is
	serverFirst bool
}

// class returns a key that is equal for ports whose grants use the same kinds of methods and paths. The key
// is the port's protocol, except that HTTP/1.1 and HTTP/2 ports share one key.
func (p port) class() string { return strings.TrimSuffix(p.protocol, "2") }

func (w *workload) servesHTTP() bool {
	return slices.ContainsFunc(w.ports, func(p port) bool { return p.protocol != protocolTCP })
}

// isHTTP is the condition for a rule that matches every HTTP request. It differs from the constant true
// condition in that it also marks the port as carrying HTTP.
var isHTTP = overHTTP(leaf(only(term{}), requests{}))

// carriesHTTP returns a condition that is true if the traffic to w's port is HTTP. The result is unknown for
// a TCP port, because the proxy does not inspect TCP traffic.
func (w *workload) carriesHTTP(p port) *cond {
	if p.protocol != protocolTCP {
		return isHTTP
	}
	lost := requests{notes: []Note{w.tcpNote(p)}}
	return leaf(lost, lost)
}

func (w *workload) tcpNote(p port) Note {
	return w.at.note(LeftOut, fmt.Sprintf("requests to port %s of %s that depend on HTTP attributes", p.name, w.ref), "the port's protocol is TCP",
		"change the port's protocol to http, http2, or grpc")
}

// protocolOf returns the protocol that an appProtocol value or a port name implies, or "" if it implies none.
func protocolOf(name string) string {
	name = strings.ToLower(name)
	switch word, _, _ := strings.Cut(name, "-"); {
	case word == "http", name == "kubernetes.io/ws", strings.HasPrefix(name, "grpc-web"):
		return protocolHTTP
	case word == "http2", name == "kubernetes.io/h2c":
		return protocolHTTP2
	case word == "grpc":
		return protocolGRPC
	case slices.Contains([]string{"tcp", "tls", "https", "mongo", "mysql", "redis", "kubernetes.io/wss"}, word):
		return protocolTCP
	}
	return ""
}

// portsOf returns a pod's ports. These are the pod's container ports and the target ports of its Services.
func (im *importer) portsOf(p *pod) []port {
	var out []port
	for _, s := range im.servicesOf(p) {
		if s.backs(p) {
			for _, sp := range s.ports {
				if number := sp.targetIn(p); number != 0 {
					out = append(out, port{name: sp.name, number: number, protocol: sp.protocol, declared: sp.protocol, serverFirst: sp.serverFirst})
				}
			}
		}
	}
	return append(out, p.ports...)
}

// addPort adds a port to w, or fills in the missing fields of the existing port with the same number.
func (w *workload) addPort(p port) {
	i := slices.IndexFunc(w.ports, func(o port) bool { return o.number == p.number })
	switch {
	case i >= 0:
		old := &w.ports[i]
		if old.declared = cmp.Or(old.declared, p.declared); p.declared == protocolTCP {
			old.declared = protocolTCP // if declarations conflict, use TCP because it allows less
		}
		if !w.given {
			old.serverFirst = old.serverFirst || p.serverFirst
			old.name, old.protocol = cmp.Or(old.name, p.name), cmp.Or(old.declared, old.protocol, p.protocol)
		}
	case !w.given:
		w.ports = append(w.ports, p)
	}
}

// The want method records that a policy allows calls to the given ports of w. A port without a number means
// any port.
func (w *workload) want(ports ...port) { w.wanted = append(w.wanted, ports...) }

// completePorts gives each workload the ports of its pods. If a workload receives calls but has no known
// ports, it gets the ports that are named in the policies.
func (im *importer) completePorts(portsOf func(*pod) []port) {
	for _, w := range im.sortedWorkloads() {
		for _, p := range w.pods {
			for _, found := range portsOf(p) {
				found.serverFirst = found.serverFirst || wellknown.ServerFirstName(found.name)
				w.addPort(found)
			}
		}
		switch {
		case w.given && w.called && w.ports == nil:
			im.note(w.at, LeftOut, "calls to "+w.ref.String(), "the Workload document does not declare any ports", "add `serves` to the Workload")
		case !w.given:
			if w.called && w.ports == nil {
				im.guessPorts(w)
			}
			im.namePorts(w)
			for i := range w.ports {
				w.ports[i].settleServerFirst()
			}
		}
	}
}

func (im *importer) guessPorts(w *workload) {
	if len(w.wanted) == 0 {
		w.want(port{})
	}
	for _, p := range w.wanted {
		if p.number != 0 {
			w.addPort(p)
		}
	}
	for _, p := range w.wanted {
		if p.number != 0 || slices.ContainsFunc(w.ports, func(o port) bool {
			return o.name == p.name && o.number >= guessedPort && o.number < guessedPort+maxPorts
		}) {
			continue
		}
		for p.number = guessedPort; slices.ContainsFunc(w.ports, func(o port) bool { return o.number == p.number }); {
			p.number++
		}
		w.addPort(p)
		for _, pod := range w.pods {
			if pod.owner == (spec.Key{}) {
				pod.ports = append(pod.ports, p)
			}
		}
		im.note(w.at, Assumed, fmt.Sprintf("%s serves port %d", w.ref, p.number), "the input does not specify the port number",
			"add the workload's Service or Workload document to the input files")
	}
}

// namePorts gives each of w's ports a unique name. It first sorts the ports and removes those that are not
// valid in a Workload document.
func (im *importer) namePorts(w *workload) {
	slices.SortFunc(w.ports, func(a, b port) int { return cmp.Compare(a.number, b.number) })
	var kept []port
	for _, p := range w.ports {
		if p.number == spec.EgressPort || slices.Contains(spec.SidecarPorts, p.number) || len(kept) == maxPorts {
			im.note(w.at, LeftOut, fmt.Sprintf("port %d of %s", p.number, w.ref),
				fmt.Sprintf("a Workload can have at most %d ports and cannot use the sidecar's ports", maxPorts), "use a different port number or fewer ports")
			continue
		}
		p.name = freeName("", cmp.Or(p.name, fmt.Sprintf("port-%d", p.number)), func(r spec.Ref) bool {
			return slices.ContainsFunc(kept, func(o port) bool { return o.name == r.Name })
		}).Name
		kept = append(kept, p)
	}
	w.ports = kept
}

// settleProtocol chooses the protocol of a port if the input does not specify one.
func (im *importer) settleProtocol(w *workload, p *port, needsHTTP bool) {
	if p.protocol == "" && needsHTTP {
		p.protocol = protocolHTTP
		im.note(w.at, Assumed, fmt.Sprintf("port %d of %s serves HTTP", p.number, w.ref),
			"the port's policies use HTTP attributes and the input does not specify a protocol",
			"set the protocol in the Kubernetes Service (appProtocol), the Consul service-defaults, or the Workload")
	}
	p.protocol = cmp.Or(p.protocol, protocolTCP)
}

// settleServerFirst determines from the port's numbers and names whether the server sends data first. Such a port
// carries TCP unless the input declares HTTP, even if its policies use HTTP attributes.
func (p *port) settleServerFirst() {
	p.serverFirst = (p.serverFirst || wellknown.LikelyServerFirst(p.number, p.name)) && cmp.Or(p.protocol, protocolTCP) == protocolTCP
	if p.serverFirst {
		p.protocol = protocolTCP
	}
}

// clientFirstPorts lists the standard ports of common protocols in which the client sends data first.
var clientFirstPorts = []uint32{53, 80, 389, 443, 1433, 1883, 2181, 2379, 5432, 5672, 6379, 8080, 8443, 9042, 9092, 9200, 11211, 27017}

// noteClientFirst adds a note that lists the TCP ports whose protocol the import does not recognize.
func (im *importer) noteClientFirst() {
	var at place
	var ports []string
	for _, w := range im.sortedWorkloads() {
		for _, p := range w.ports {
			if p.protocol == protocolTCP && !p.serverFirst && !slices.Contains(clientFirstPorts, p.number) && (!w.given || wellknown.ServerFirst(p.number)) {
				at, ports = cmp.Or(at, w.at), append(ports, fmt.Sprintf("%s:%d", w.ref, p.number))
			}
		}
	}
	if ports != nil {
		im.note(at, Assumed, "the client sends data first on these TCP ports: "+phrase.List(ports, 50), "the input does not show otherwise",
			"if the server sends data first, set serverFirst on the port, or its connections will hang")
	}
}
