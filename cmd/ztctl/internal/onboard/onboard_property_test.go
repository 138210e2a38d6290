package onboard

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/importer"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestMain(m *testing.M) {
	rapidtest.ShortChecks, rapidtest.FullChecks = 60, 1000
	m.Run()
}

// TestRepeatedOnboarding mixes onboarding with suggest, import, the operator's edits and changes of the applications.
func TestRepeatedOnboarding(t *testing.T) {
	seen := map[string]bool{}
	rapidtest.CheckUntil(t, func() bool { return len(seen) == 5 }, func(t *rapid.T) {
		s := &site{
			T: t, seen: seen, now: start, onHost: rapid.Bool().Draw(t, "on a host"), docs: map[spec.Key]*spec.Document{},
			listening: map[string]map[uint32]bool{"api": {8080: true}, "web": {}},
		}
		s.apply(s.parse(document("Workload ops/probe", ""))...)
		steps := []func(){s.onboard, s.onboard, s.onboard, s.suggest, s.importPolicy, s.write, s.write, s.edit, s.edit, s.togglePort, s.togglePort, s.wait}
		for range rapid.IntRange(4, 20).Draw(t, "steps") {
			steps[rapid.IntRange(0, len(steps)-1).Draw(t, "step")]()
		}
		s.onboard()
	})
}

const trustDomain = "shop.example"

var (
	// portNames has the names of the containers' ports. On a host, the names that start with http stand for probed ports.
	portNames = map[uint32]string{3000: "http-admin", 3306: "", 5432: "", 8080: "http", 9000: "grpc", 9090: "http"}
	callers   = []spec.Ref{{Namespace: "shop", Name: "api"}, {Namespace: "shop", Name: "web"}, {Namespace: "ops", Name: "probe"}}
)

// site holds the applications of namespace shop and the stored spec.
type site struct {
	*rapid.T
	seen      map[string]bool // the kinds of steps that have had an effect
	now       time.Time
	onHost    bool
	listening map[string]map[uint32]bool // by application
	docs      map[spec.Key]*spec.Document
}

func choose[T any](s *site, label string, items ...T) T {
	return rapid.SampledFrom(items).Draw(s.T, label)
}

func (s *site) parse(text string) []*spec.Document {
	docs, problems := spec.Parse([]spec.File{{Name: "in.yaml", Content: []byte(text)}})
	if len(problems) > 0 {
		s.Fatalf("%v\n%s", problems, text)
	}
	return docs
}

func sorted(docs map[spec.Key]*spec.Document) []*spec.Document {
	return slices.SortedFunc(maps.Values(docs), func(a, b *spec.Document) int { return a.Key().Compare(b.Key()) })
}

// apply merges documents into the stored spec, unless the servers would reject the result or it breaks another namespace.
func (s *site) apply(docs ...*spec.Document) spec.Problems {
	return s.store(maps.Clone(s.docs), docs...)
}

func (s *site) store(next map[spec.Key]*spec.Document, docs ...*spec.Document) spec.Problems {
	for _, d := range docs {
		parsed, problems := spec.Parse([]spec.File{{Name: d.Key().String(), Content: []byte(spec.YAML(d))}})
		if len(problems) > 0 {
			return problems
		}
		next[d.Key()] = parsed[0]
	}
	all := sorted(next)
	problems := spec.Check(all, "")
	if len(problems) == 0 {
		problems = policy.TestProblems(policy.RunTests(policy.New(trustDomain, all), all, s.now))
	}
	if len(problems) > 0 {
		return problems
	}
	s.docs = next
	return nil
}

// togglePort opens or closes a port. A second instance with other ports looks the same to onboarding.
func (s *site) togglePort() {
	ports, number := s.listening[choose(s, "application", "api", "api", "web")], choose(s, "port", slices.Sorted(maps.Keys(portNames))...)
	if ports[number] {
		delete(ports, number)
	} else {
		ports[number] = true
	}
}

// wait lets time pass, but not enough for a temporary document to expire.
func (s *site) wait() { s.now = s.now.Add(time.Minute) }

func (s *site) manifests() (text string) {
	for _, app := range []string{"api", "web"} {
		var ports []string
		for _, number := range slices.Sorted(maps.Keys(s.listening[app])) {
			ports = append(ports, fmt.Sprintf("{name: %q, containerPort: %d}", portNames[number], number))
		}
		text += strings.Replace(deployment(app, app, "ports: ["+strings.Join(ports, ", ")+"]"), "metadata: {name:", "metadata: {namespace: shop, name:", 1)
	}
	return text
}

func (s *site) generate(opts Options) *Result {
	opts.Online, opts.Stored, opts.Namespaces, opts.Now, opts.Until = true, sorted(s.docs), []string{"shop"}, s.now, s.now.Add(24*time.Hour)
	if !s.onHost {
		return s.succeed(try(s.manifests(), opts))
	}
	var listeners []Listener
	for _, app := range []string{"api", "web"} {
		for _, number := range slices.Sorted(maps.Keys(s.listening[app])) {
			listeners = append(listeners, Listener{Address: netip.AddrPortFrom(netip.IPv4Unspecified(), uint16(number)), User: app, Observed: protocolOf(portNames[number])})
		}
	}
	return s.succeed(Host(listeners, HostOptions{Users: []string{"api", "web"}}, opts))
}

func (s *site) succeed(r *Result, err error) *Result {
	if err != nil {
		s.Fatalf("onboarding failed: %v", err)
	}
	return r
}

func (s *site) ports() (out []target) {
	for _, d := range sorted(s.docs) {
		for _, p := range d.GetWorkload().GetServes() {
			out = append(out, target{d.Ref(), p})
		}
	}
	return out
}

// requests returns the calls to a port that are compared, by a description that does not depend on the protocol.
func (s *site) requests(t target) map[string]policy.Request {
	out := map[string]policy.Request{}
	for _, call := range []string{"GET /a", "DELETE /b", "WS /a"} {
		r := policy.Request{Service: t.workload, Port: t.port.Name, Time: s.now, TCP: isTCPPort(t.port)}
		if !r.TCP {
			if r.Method, r.Path, _ = strings.Cut(call, " "); r.Method == "WS" {
				r.Method, r.Upgrade = "GET", "websocket"
			}
		}
		for _, caller := range callers {
			if r.CallerID = policy.ID(trustDomain, caller); s.docs[workloadKey(caller)] != nil {
				out[fmt.Sprint(call, " from ", caller)] = r
			}
		}
		for _, source := range []string{"10.0.0.1", "10.9.9.9", "192.0.2.1"} {
			r.CallerID, r.Plaintext, r.Source = "", true, netip.MustParseAddr(source)
			out[fmt.Sprint(call, " from ", source)] = r
		}
	}
	return out
}

func (s *site) onboard() {
	opts := Options{Renew: rapid.Bool().Draw(s.T, "renew"), Peers: choose(s, "peers", nil, []string{"0.0.0.0/0"})}
	old := s.ports()
	if len(old) > 0 && rapid.Bool().Draw(s.T, "set a protocol") {
		t := old[rapid.IntRange(0, len(old)-1).Draw(s.T, "port")]
		opts.Ports = []PortSetting{{t.workload.Name, t.port.Port, choose(s, "protocol", protocolHTTP, protocolHTTP2, protocolTCP, serverFirst)}}
	}
	before, oldIndex := s.docs, policy.New(trustDomain, sorted(s.docs))
	oldRequests := map[string]map[string]policy.Request{}
	for _, t := range old {
		oldRequests[t.String()] = s.requests(t)
	}
	r := s.generate(opts)
	s.Logf("onboard %v: %v", differences(r, sorted(before)), r.Notes)
	if problems := s.apply(r.Documents...); problems != nil {
		s.Fatalf("the output is rejected: %v\n%s", problems, r.YAML())
	}

	index := policy.New(trustDomain, sorted(s.docs))
	for _, t := range s.ports() {
		i := slices.IndexFunc(old, func(o target) bool { return o.String() == t.String() })
		if i < 0 {
			if s.checkNewPort(index, t); before[workloadKey(t.workload)] != nil {
				s.seen["new port"] = true
			}
			continue
		}
		// Of the protocols other than tcp, only http has WebSockets, and on a TCP port they need no Grant of their own.
		changed := old[i].port.Protocol != t.port.Protocol
		if changed {
			s.seen["protocol"] = true
		}
		requests := s.requests(t)
		for call, request := range oldRequests[t.String()] {
			if changed && strings.HasPrefix(call, "WS") && !(isTCPPort(old[i].port) && t.port.Protocol == protocolHTTP) {
				continue
			}
			if was, is := oldIndex.Decide(request).Allowed, index.Decide(requests[call]).Allowed; was != is {
				s.Fatalf("%s to %s: allowed was %t, and is %t\n%s", call, t, was, is, r.YAML())
			}
		}
	}
	for app, numbers := range s.listening {
		for number := range numbers {
			if indexOfPort(s.docs[workloadKey(spec.Ref{Namespace: "shop", Name: app})].GetWorkload(), number) < 0 {
				s.Fatalf("%s lacks port %d: %v", app, number, r.Notes)
			}
		}
	}
	for key, d := range before {
		if !proto.Equal(handwrittenFields(d, d), handwrittenFields(s.docs[key], d)) {
			s.Fatalf("onboarding changed\n%s\nto\n%s", spec.YAML(d), spec.YAML(s.docs[key]))
		}
	}
	if again := s.generate(opts); again.Added+again.Changed > 0 || differences(again, sorted(s.docs)) != nil {
		s.Fatalf("a second run changes %v", differences(again, sorted(s.docs)))
	}
}

// checkNewPort checks that temporary Grants, and no others, open a new port to the callers that no Assertion rules out.
func (s *site) checkNewPort(index *policy.Index, t target) {
	for call, request := range s.requests(t) {
		d := index.Decide(request)
		for _, ref := range d.Grants {
			if !s.docs[spec.Key{Kind: spec.KindGrant, Namespace: ref.Namespace, Name: ref.Name}].IsTemporary() {
				s.Fatalf("Grant %s has gained the port %s", ref, t)
			}
		}
		if !d.Allowed && strings.HasPrefix(call, "GET /a from shop/") && t.port.Protocol != protocolGRPC {
			s.Fatalf("%s to the new port %s is denied", call, t)
		}
	}
}

// handwrittenFields returns a document without the fields that onboarding may change, and without the ports that an
// earlier version lacks. The comparison of the decisions covers those fields.
func handwrittenFields(d, earlier *spec.Document) *ztv1.Document {
	out := proto.CloneOf(d.Document)
	if w := out.GetWorkload(); w != nil {
		w.Serves = w.Serves[:len(earlier.GetWorkload().Serves)]
		for i, p := range w.Serves {
			if p.Protocol, p.ServerFirst, p.Upgrades = "", false, nil; earlier.GetWorkload().Serves[i].EncodedSlashes != "refuse" {
				p.EncodedSlashes = ""
			}
		}
		for _, call := range w.TcpCalls {
			call.Service, _, _ = strings.Cut(call.Service, ":")
		}
	}
	if g := out.GetGrant(); g != nil {
		if g.To.Ports = nil; d.IsTemporary() {
			g.Until, g.Reason, g.Learn, g.To.Upgrades = nil, "", false, nil
		}
	}
	if e := out.GetException(); e != nil && d.IsTemporary() {
		e.Until, e.Peers = nil, nil
	}
	if out.GetAssertion() != nil { // the servers run its tests
		out.Spec = nil
	}
	return out
}

// applyGenerated applies the output of suggest or import. Released versions omit the name of a service's only port.
func (s *site) applyGenerated(command string, docs []*spec.Document) {
	released := rapid.Bool().Draw(s.T, "released version")
	if s.apply(docs...) != nil { // an Assertion can rule out an imported Grant
		return
	}
	s.seen[command] = true
	for _, d := range docs {
		if d.GetGrant() == nil || d.IsTemporary() {
			continue
		}
		if len(d.GetGrant().To.Ports) == 0 {
			s.Fatalf("%s omits the port:\n%s", command, spec.YAML(d))
		}
		if d.GetGrant().To.Ports = nil; released {
			s.apply(d) // has no effect if the service has several ports
		}
	}
}

func (s *site) suggest() {
	all := sorted(s.docs)
	judge := learn.NewJudge(policy.New(trustDomain, all), all)
	learner, outside := learn.NewLearner(judge, learn.Options{}), learn.NewOutsideCallers(judge, "shop", s.now)
	for _, t := range s.ports() {
		requests := s.requests(t)
		for _, call := range rapid.SliceOfN(rapid.SampledFrom(slices.Sorted(maps.Keys(requests))), 0, 4).Draw(s.T, "calls") {
			if r := requests[call]; judge.Index().Decide(r).Allowed {
				record := traffic.Request{
					Caller: r.CallerID, Plaintext: r.Plaintext, Source: r.Source, Service: r.Service, Port: r.Port, TCP: r.TCP, Method: r.Method, Path: r.Path,
					Upgrade: r.Upgrade, First: s.now, Last: s.now, Count: 1, Verdict: traffic.Allowed,
				}
				learner.Add(record)
				outside.Add(record)
			}
		}
	}
	rollout := learn.Rollout{InPlace: func(string) bool { return true }}
	suggestion := learner.SuggestFor(rollout, s.now)
	outside.Suggest(suggestion, rollout, s.now)
	var docs []*spec.Document
	for _, c := range suggestion.Changes {
		docs = append(append(docs, c.Grants...), c.Expired)
	}
	for _, c := range suggestion.Exceptions {
		docs = append(append(docs, c.Expired...), c.Exception)
	}
	if docs = slices.DeleteFunc(docs, func(d *spec.Document) bool { return d == nil }); len(docs) > 0 {
		s.applyGenerated("suggest", docs)
	}
}

// policies allow web to call api, by product.
var policies = map[string]string{
	importer.Istio: `{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {namespace: shop, name: p},
  spec: {selector: {matchLabels: {app: api}}, rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/web]}}]}]}}`,
	importer.NetworkPolicy: `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {namespace: shop, name: p},
  spec: {podSelector: {matchLabels: {app: api}}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}}`,
	importer.Consul: `{apiVersion: consul.hashicorp.com/v1alpha1, kind: ServiceIntentions, metadata: {namespace: shop, name: p},
  spec: {destination: {name: api}, sources: [{name: web, action: allow}]}}`,
}

// importPolicy imports a policy. Its input includes the stored Workloads, as the manual prescribes.
func (s *site) importPolicy() {
	product := choose(s, "product", slices.Sorted(maps.Keys(policies))...)
	input := policies[product] + "\n" + s.manifests()
	for _, d := range sorted(s.docs) {
		if d.GetWorkload() != nil || d.GetService() != nil {
			input += "---\n" + spec.YAML(d)
		}
	}
	r, err := importer.Import(product, []spec.File{{Name: "in.yaml", Content: []byte(input)}}, importer.Options{Namespace: "shop"})
	if err != nil {
		s.Fatalf("the import failed: %v\n%s", err, input)
	}
	for _, d := range r.Documents {
		if old := s.docs[d.Key()]; old != nil && d.GetWorkload() != nil && !proto.Equal(d.Document, old.Document) {
			s.Fatalf("the import changed\n%s\nto\n%s", spec.YAML(old), spec.YAML(d))
		}
	}
	s.applyGenerated("import", r.Documents)
}

// write adds a document that names no port, if it is valid.
func (s *site) write() {
	s.apply(s.parse(choose(s, "document",
		document("Grant shop/whole", "from: {workloads: [web]}, to: {services: [api]}"),
		document("Grant shop/reads", "from: {workloads: [web]}, to: {services: [api], methods: [GET]}"),
		document("Service shop/both", "workloads: [api, web]"),
		document("Service shop/front", "workloads: [api]")+document("Grant shop/front", "from: {workloads: [web]}, to: {services: [front]}"),
		document("Workload ops/probe", "tcpCalls: [{service: shop/api, localPort: 7000}]"),
		document("Assertion ops/test", "tests: [{as: {workload: probe}, request: DELETE shop/api /b, want: deny}]"),
		document("Assertion shop/always", "always: [{from: {workloads: [web]}, to: {services: [api]}}]"),
		document("Assertion shop/never", "never: [{from: {namespaces: [ops]}, to: {services: [api]}}]"),
		document("Assertion shop/never-delete", "never: [{from: {workloads: [ops/probe]}, to: {services: [api], methods: [DELETE]}}]"),
	))...)
}

// edit narrows, changes or deletes a document, if the result is valid.
func (s *site) edit() {
	all := sorted(s.docs)
	d := &spec.Document{Document: proto.CloneOf(all[rapid.IntRange(0, len(all)-1).Draw(s.T, "document")].Document)}
	next, variant := maps.Clone(s.docs), rapid.IntRange(0, 3).Draw(s.T, "edit")
	switch grant, ports := d.GetGrant(), d.GetWorkload().GetServes(); {
	case d.GetWorkload() == nil && variant == 0:
		delete(next, d.Key())
		s.store(next)
		return
	case d.GetException() != nil:
		d.GetException().Peers = []string{"10.0.0.1/32"}
	case grant != nil && variant == 1:
		grant.From = &ztv1.Caller{Workloads: []string{"web"}}
	case grant != nil && variant == 2:
		grant.To.Methods = []string{"GET"}
	case grant != nil:
		grant.To.Ports = nil
	case len(ports) > 0 && variant == 1:
		ports[0].HealthPath = "/ready"
	case len(ports) > 0 && variant == 2:
		ports[0].EncodedSlashes = "refuse"
	case len(ports) > 0:
		ports[0].MaxConnections, d.GetWorkload().AccessLog, d.Metadata.Labels = 7, "errors", map[string]string{"team": "a"}
	}
	s.Logf("edit:\n%s", spec.YAML(d))
	if s.apply(d) == nil {
		s.seen["edit"] = true
	}
}
