package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
)

const (
	consulGroup   = "consul.hashicorp.com"
	consulDefault = "default" // the default Consul namespace
	wildcard      = "*"
)

// consul imports Consul service-intentions. If several intentions match a pair of services, only the most
// specific one applies.
type consul struct {
	*importer
	entries      []consulEntry
	namespaced   bool
	optIn        bool                    // whether any pod in the input explicitly requests a sidecar
	intentions   []*intention            // sorted by decreasing precedence
	intentionsTo map[string][]*intention // by the name of the destination, in the same order
	sightings    []serviceSighting
	defaults     map[spec.Ref]*node
	protocol     string // the protocol from proxy-defaults
	ports        map[spec.Ref]uint32
	tokens       map[string]func(at place) *cond // per provider, the condition that a request has a JWT from that provider
	required     map[spec.Ref]*cond              // per destination, the JWT requirement that applies to all callers
}

// consulEntry is a Consul configuration entry or the equivalent Kubernetes custom resource.
type consulEntry struct {
	*document
	kind    string
	body    *node
	subject *node // the node that holds the name and namespace; nil if they come from the custom resource's metadata
}

type intention struct {
	at          place
	home        string // the Kubernetes namespace of the intention's custom resource
	from, to    spec.Ref
	verdict     *cond
	perhapsPeer bool // whether the intention might apply only to another partition
}

var consulKinds = map[string]string{
	"ServiceIntentions": "service-intentions", "ServiceDefaults": "service-defaults", "ProxyDefaults": "proxy-defaults", "JWTProvider": "jwt-provider",
}

func newConsul(im *importer) *consul {
	return &consul{
		importer: im, namespaced: im.ConsulNamespaces, defaults: map[spec.Ref]*node{}, ports: map[spec.Ref]uint32{}, intentionsTo: map[string][]*intention{},
		tokens: map[string]func(place) *cond{}, required: map[spec.Ref]*cond{},
	}
}

func (c *consul) read(d *document) bool {
	e := consulEntry{document: d, kind: d.kind, body: d.root, subject: d.root}
	switch {
	case d.group == consulGroup && consulKinds[d.kind] != "":
		e.kind, e.body = consulKinds[d.kind], d.policySpec()
		e.subject = e.body.get("destination")
		if e.kind != "service-intentions" {
			e.subject = nil
		}
	case d.loose && d.kind == "":
		services := slices.Concat(d.root.get("service").list(), d.root.get("services").list())
		services = filter(services, func(s *node) bool { return s.isMapping() && s.get("name") != nil })
		for _, s := range services {
			requireRendered(s.get("name"), s.get("namespace"))
			c.entries = append(c.entries, consulEntry{d, "service", s, s})
		}
		return services != nil
	case !d.loose || !slices.Contains(slices.Collect(maps.Values(consulKinds)), d.kind):
		return false
	default:
		requireRendered(d.root.get("name"), d.root.get("namespace"), d.root.get("sources"))
	}
	if partition := cmp.Or(e.subject.get("partition").text(), c.Partition); partition != c.Partition {
		c.note(d.root.place(), LeftOut, fmt.Sprintf("this entry for partition %q", partition),
			"each import covers only one partition", "import the other partition separately with --partition")
		return true
	}
	for _, n := range append(e.body.get("sources").list(), e.subject) {
		c.namespaced = c.namespaced || cmp.Or(n.get("namespace").text(), consulDefault) != consulDefault
	}
	c.entries = append(c.entries, e)
	return true
}

// The about method returns the service that a Consul configuration entry configures. If Consul namespaces are
// not in use, all services are in the default namespace.
func (c *consul) about(e consulEntry) spec.Ref {
	ref := spec.Ref{Namespace: consulDefault, Name: e.subject.get("name").text()}
	if e.subject == nil {
		ref.Name = e.name
	}
	if c.namespaced {
		ref.Namespace = cmp.Or(e.subject.get("namespace").text(), e.namespace, consulDefault)
	}
	if ref.Name == "" {
		e.root.mistake("set the name of the service that the entry configures", "the %s has no name", e.kind)
	}
	return ref
}

// finishReading processes the collected entries. Processing is deferred until all entries have been read,
// because any entry can reveal that Consul namespaces are in use. Intentions are processed last because they
// refer to the other entries.
func (c *consul) finishReading() {
	for _, e := range c.entries {
		if e.kind != "service" && e.kind != "service-intentions" {
			if e.label = e.kind + " " + c.nameOf(c.about(e)); !c.isNew(e.document, e.label, e.body.fingerprint()) {
				continue
			}
		}
		switch e.kind {
		case "service":
			c.readService(e)
		case "service-defaults":
			c.defaults[c.about(e)] = e.body
			if e.body.get("destination") == nil { // otherwise, the entry describes a host outside the mesh
				c.sightings = append(c.sightings, serviceSighting{at: e.root.place(), home: e.namespace, service: c.about(e), evidence: mentioned})
			}
		case "proxy-defaults":
			c.defaults[spec.Ref{}], c.protocol = e.body, e.body.get("config", "protocol").text()
		case "jwt-provider":
			c.readProvider(e)
		}
		if e.body.get("mutualTLSMode").text() == "permissive" {
			c.note(e.root.place(), Differs, "callers without a sidecar are denied", "ztmesh has no permissive mode",
				"add an Exception for those callers; see "+manual.URL("docs/reference/kinds/block.md#exception"))
		}
	}
	for _, e := range c.entries {
		if e.kind == "service-intentions" {
			c.readIntentions(e)
		}
	}
	slices.SortStableFunc(c.intentions, func(a, b *intention) int {
		return cmp.Or(wildcards(a.to)-wildcards(b.to), wildcards(a.from)-wildcards(b.from), int(truthOf(b.perhapsPeer)-truthOf(a.perhapsPeer)))
	})
	for _, i := range c.intentions {
		c.intentionsTo[i.to.Name] = append(c.intentionsTo[i.to.Name], i)
	}
}

// inbound returns the intentions whose destination matches a pod, sorted by decreasing precedence.
func (c *consul) inbound(to *pod) []*intention {
	return filter(slices.Concat(c.intentionsTo[to.identity.Name], c.intentionsTo[wildcard]), func(i *intention) bool { return c.hasService(i.to, to) })
}

func wildcards(r spec.Ref) int { return strings.Count(r.String(), wildcard) }

func (c *consul) readIntentions(e consulEntry) {
	if e.loose {
		e.body.requireKnown("kind", "name", "namespace", "partition", "sources", "jwt", "meta", "createIndex", "modifyIndex", "hash")
	} else if e.body.requireKnown("destination", "sources", "jwt"); e.subject == nil {
		e.root.mistake("set spec.destination.name", "the ServiceIntentions object has no destination")
		return
	} else {
		e.subject.requireKnown("name", "namespace")
	}
	to := c.about(e)
	e.label = "service-intentions " + c.nameOf(to)
	if !c.addPolicy(e.document, e.body) || !validPattern(to, e.root) {
		return
	}
	c.required[to] = c.tokenRequirement(e.body.get("jwt"))
	sources := map[spec.Ref]bool{}
	for _, n := range e.body.get("sources").list() {
		i := &intention{at: n.place(), home: e.namespace, to: to, perhapsPeer: n.get("samenessGroup") != nil}
		i.from = spec.Ref{Namespace: cmp.Or(n.get("namespace").text(), to.Namespace), Name: n.get("name").text()}
		if n.get("namespace").text() == "" && (to.Namespace == wildcard || i.perhapsPeer) {
			i.from.Namespace = consulDefault
		}
		i.verdict = allOf(c.verdict(n, to), c.required[to], origin(e.label))
		if n.get("peer").text() != "" || cmp.Or(n.get("partition").text(), c.Partition) != c.Partition || i.perhapsPeer {
			c.note(i.at, LeftOut, fmt.Sprintf("the source %q in other partitions or peers", i.from.Name), "ztmesh treats partitions and peers as separate meshes",
				"federate with those meshes and list the callers' spiffeIDs in a grant; see "+manual.URL("docs/guides/spire.md#federate-with-another-mesh"))
			if !i.perhapsPeer {
				continue
			}
		} else if sources[i.from] {
			n.mistake("remove the duplicate", "the source %q is listed twice, which Consul rejects", i.from.Name)
		}
		if sources[i.from] = sources[i.from] || !i.perhapsPeer; validPattern(i.from, n) {
			c.intentions = append(c.intentions, i)
		}
	}
}

func (c *consul) nameOf(service spec.Ref) string {
	if c.namespaced {
		return service.String()
	}
	return service.Name
}

func validPattern(r spec.Ref, n *node) bool {
	partly := func(s string) bool { return s != wildcard && strings.Contains(s, wildcard) }
	if r.Name == "" || partly(r.Name) || partly(r.Namespace) || r.Namespace == wildcard && r.Name != wildcard {
		n.mistake(`use a full name or "*"; if the namespace is "*", the name must also be "*"`, "%q is not a valid service in Consul", r)
		return false
	}
	return true
}

func (c *consul) hasService(pattern spec.Ref, p *pod) bool {
	return (!c.namespaced || pattern.Namespace == wildcard || pattern.Namespace == p.identity.Namespace) &&
		(pattern.Name == wildcard || pattern.Name == p.identity.Name)
}

func (c *consul) allows(to *pod, p port) *cond {
	if !c.isServicePort(to, p) {
		return never
	}
	result := c.unmatched()
	inbound := c.inbound(to)
	if !c.isMember(to) && (inbound != nil || !c.DefaultAllow) {
		c.note(to.at, LeftOut, "calls to "+to.workload.ref.String()+" that the intentions do not allow but that work in Consul",
			"the pods have no sidecar, so Consul does not enforce the intentions there", "write grants for the workload's other callers")
	}
	for _, i := range slices.Backward(inbound) {
		caller := onCaller(func(from *pod) *cond { return constant(c.hasService(i.from, from)) })
		if i.from.Name != wildcard {
			caller = caller.limitedTo(c.index.named[i.from.Name])
		}
		verdict := i.verdict
		if verdict.needsHTTP() {
			verdict = allOf(verdict, to.workload.carriesHTTP(p))
		}
		if i.perhapsPeer { // a sameness group may or may not include this partition
			result = allOf(anyOf(not(caller), verdict), result)
		} else {
			result = choose(caller, verdict, result)
		}
	}
	if c.DefaultAllow {
		result = allOf(result, onCaller(func(from *pod) *cond { return c.notOutranked(inbound, from) }))
	}
	return allOf(onCaller(c.hasIdentity), result, cmp.Or(c.required[to.identity], always), c.extensions(to))
}

// notOutranked returns a condition that withholds access where Consul's proxies are stricter than Consul's
// documentation. According to the documentation, the matching intention with the most specific destination
// wins. However, when the default policy is "allow", the proxies also deny a call if the matching intention
// with the most specific source denies it. For such a call, the condition is unknown, so the call is not
// granted. For all other calls, the condition is true.
func (c *consul) notOutranked(inbound []*intention, from *pod) *cond {
	matching := filter(inbound, func(i *intention) bool { return c.hasService(i.from, from) && (!i.perhapsPeer || i.verdict == never) })
	if matching == nil {
		return always
	}
	i := slices.MinFunc(matching, func(a, b *intention) int { return wildcards(a.from) - wildcards(b.from) })
	if i.verdict != never {
		return always
	}
	return unknown(i.at, "calls from "+c.nameOf(i.from)+" that an intention for all sources allows",
		"Consul's proxies deny these calls, even though its documentation says that they are allowed",
		"list this source explicitly in the intention that allows the calls")
}

// choose returns the condition "if test then X else Y", where X and Y are its second and third arguments.
func choose(test, then, otherwise *cond) *cond {
	return anyOf(allOf(test, then), allOf(not(test), otherwise))
}

// unmatched returns the condition for requests that no Consul intention matches, which is either always true
// or always false. Consul sets this default in its agent configuration, which is not part of the input, so
// the value comes from Options.DefaultAllow.
func (c *consul) unmatched() *cond {
	if c.DefaultAllow {
		return origin("the default, which allows")
	}
	return never
}

// extensions returns the condition that a request passes all of a service's Envoy extensions.
func (c *consul) extensions(to *pod) *cond {
	all := slices.Concat(c.defaults[to.identity].get("envoyExtensions").list(), c.defaults[spec.Ref{}].get("envoyExtensions").list())
	return allOf(each(all, func(n *node) *cond {
		name := n.get("name").text()
		if name == "builtin/otel-access-logging" {
			return always
		}
		return unknown(n.place(), fmt.Sprintf("requests that pass through the extension %q", name), "the extension may deny those requests",
			"if the extension denies requests, add an externalAuthorizer to the Workload; "+
				"then remove the extension from the input and import again")
	})...)
}
