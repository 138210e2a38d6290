package meter

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// These label values are not names from the spec.
const (
	// Unknown replaces a name that the spec does not contain.
	Unknown = "unknown"
	// Plaintext is the caller of traffic without a mesh identity.
	Plaintext = "plaintext"
)

// Labels identifies an edge. See ztv1.TrafficRow for the names.
type Labels struct {
	Caller, Service, Port, Grant, Subset string
	// ByCaller is true if the caller's proxy counted the traffic, and false if the service's proxy did.
	ByCaller bool
	// TCP is true for connections, and false for requests.
	TCP bool
}

// reporter returns the workload whose proxies counted the traffic. The counts of an egress gateway belong to its
// external services, so that one namespace cannot use up the gateway's share.
func (l Labels) reporter() string {
	if l.ByCaller {
		return l.Caller
	}
	return l.Service
}

// anonymous returns the labels without any name but the reporter's.
func (l Labels) anonymous() Labels {
	if l.ByCaller {
		return Labels{Caller: l.Caller, Service: Unknown, ByCaller: true, TCP: l.TCP}
	}
	return Labels{Caller: Unknown, Service: l.Service, TCP: l.TCP}
}

// namespaceOf returns the namespace of a caller or service label, or "" if the label is not a name from the spec.
func namespaceOf(label string) string {
	if namespace, _, ok := strings.Cut(label, "/"); ok && namespace != "spiffe:" {
		return namespace
	}
	return ""
}

// CheckName returns an error if a query's filter for services or grants can never match. An empty filter is valid.
func CheckName(filter, name string) error {
	if _, err := spec.ParseRef(name, ""); err != nil && name != "" && name != Unknown {
		return fmt.Errorf("%s: %w", filter, err)
	}
	return nil
}

// CheckCaller is like CheckName, but for the filter for callers.
func CheckCaller(name string) error {
	switch domain, federated := strings.CutPrefix(name, "spiffe://"); {
	case federated && strings.Contains(domain, "/"):
		domain, _, _ = strings.Cut(domain, "/")
		return fmt.Errorf("caller: traffic from another trust domain is counted for the whole domain; use %q", "spiffe://"+domain)
	case federated, name == Plaintext:
		return nil
	}
	return CheckName("caller", name)
}

// claimedLabels returns the labels that a workload's proxy claims for a sample. The workload is always one of the two
// ends, so a proxy cannot report on calls between others.
func claimedLabels(ix *policy.Index, workload string, s *ztv1.TrafficSample) Labels {
	l := Labels{Port: s.Port, ByCaller: s.Outbound, TCP: s.Tcp}
	if !s.Denied {
		l.Grant = reason.Parse(s.Reason).NameIf(reason.Grant)
	}
	switch {
	case !s.Outbound:
		l.Caller, l.Service = callerLabel(ix, s.Peer), workload
	case s.Peer == "":
		l.Caller = workload
		return l.anonymous()
	default:
		l.Caller = workload
		l.Service, l.Subset = xds.CutSubset(s.Peer)
	}
	return l
}

// callerLabel returns the label for a SPIFFE ID. All IDs of a federated trust domain share one label, because the spec
// does not limit their number.
func callerLabel(ix *policy.Index, id string) string {
	if id == "" {
		return Plaintext
	}
	if ref, ok := ix.WorkloadOf(id); ok {
		return ref.String()
	}
	if rest, ok := strings.CutPrefix(id, "spiffe://"); ok {
		if domain, _, _ := strings.Cut(rest, "/"); slices.Contains(ix.Trust().Federated, domain) {
			return "spiffe://" + domain
		}
	}
	return Unknown
}

// A report describes the past, so its names may have left the spec since. Replaced specs are therefore remembered for
// specMemory. If the spec changes often, they are thinned out to one per specSpacing.
const (
	specMemory  = 2 * time.Minute
	specSpacing = 20 * time.Second
)

// recentSpecs remembers the policy indexes that the server has served recently.
type recentSpecs struct {
	mu       sync.Mutex
	indexes  []*policy.Index // newest first; the slice is replaced but never modified
	replaced []time.Time     // when each index but the first was replaced
}

// update notes the current index, and returns it followed by the recent indexes.
func (r *recentSpecs) update(current *policy.Index, now time.Time) []*policy.Index {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case len(r.indexes) == 0:
		r.indexes = []*policy.Index{current}
	case r.indexes[0] != current:
		r.indexes, r.replaced = append([]*policy.Index{current}, r.indexes...), append([]time.Time{now}, r.replaced...)
		if len(r.replaced) > 2 && r.replaced[1].Sub(r.replaced[2]) < specSpacing {
			r.indexes, r.replaced = slices.Delete(r.indexes, 2, 3), slices.Delete(r.replaced, 1, 2)
		}
	}
	for n := len(r.replaced); n > 0 && now.Sub(r.replaced[n-1]) > specMemory; n-- {
		r.indexes, r.replaced = slices.Clone(r.indexes[:n]), r.replaced[:n-1]
	}
	return r.indexes
}

// checker validates the labels in one report against one version of the spec.
type checker struct {
	ix       *policy.Index
	grants   map[target][]string   // caches grantsFor
	subsets  map[spec.Ref][]string // caches subsetsOf
	callable map[target]bool       // the destinations of the reporting workload; nil until needed
}

// target is a port of a service.
type target struct{ service, port string }

// checkers validates the labels in one report against the current spec and the recent specs.
type checkers []*checker

func newCheckers(indexes []*policy.Index) (out checkers) {
	for _, ix := range indexes {
		out = append(out, &checker{ix: ix, grants: map[target][]string{}, subsets: map[spec.Ref][]string{}})
	}
	return out
}

// check returns the labels under which a sample is counted, and reports whether any version of the spec confirms all of
// them. If none does, it replaces the labels that the current spec does not confirm.
func (cs checkers) check(claimed Labels, denied bool) (first Labels, valid bool) {
	for i, c := range cs {
		var l Labels
		if claimed.ByCaller {
			l, valid = c.outbound(claimed, denied)
		} else {
			l, valid = c.inbound(claimed)
		}
		if valid {
			return l, true
		}
		if i == 0 {
			first = l
		}
	}
	return first, false
}

// inbound validates the labels of traffic that the reporting workload received.
func (c *checker) inbound(claimed Labels) (Labels, bool) {
	l := claimed
	if _, declared := c.workload(l.Caller); !declared && namespaceOf(l.Caller) != "" {
		l.Caller = Unknown
	}
	w, declared := c.workload(l.Service)
	if l.Port != "" && !c.isExternal(l.Service) && (!declared || !slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Name == l.Port })) {
		l.Port = Unknown
	}
	if l.Grant != "" && !slices.Contains(c.grantsFor(target{l.Service, l.Port}), l.Grant) {
		l.Grant = Unknown
	}
	return l, l == claimed
}

// outbound validates the labels of traffic that the reporting workload sent. Anyone can cause denials at a service, but
// only a workload that may call a service can add other outcomes to the service's numbers.
func (c *checker) outbound(claimed Labels, denied bool) (Labels, bool) {
	l := claimed
	service, err := spec.ParseRef(l.Service, "")
	if err != nil {
		return l.anonymous(), l == l.anonymous()
	}
	_, external := c.ix.External(service)
	named := l.Subset == "" || slices.Contains(c.subsetsOf(service), l.Subset)
	if !named {
		l.Subset = ""
	}
	switch {
	case external && l.Port != spec.ExternalPort,
		!external && !slices.ContainsFunc(c.ix.Backends(service), func(b policy.Backend) bool { return b.Port == l.Port }),
		!denied && !c.mayCall(l.Caller, target{l.Service, l.Port}):
		return l.anonymous(), false
	case !external: // only the service's own proxy knows the grant
		l.Grant = ""
		if members := c.ix.Resolve(service); len(members) == 1 { // the member counts the calls that arrive
			l.Service = members[0].String()
		}
	case l.Grant != "" && !slices.Contains(c.grantsFor(target{l.Service, l.Port}), l.Grant):
		l.Grant = Unknown
		return l, false
	}
	return l, named
}

// subsetsOf returns the subsets of a service that routes name.
func (c *checker) subsetsOf(service spec.Ref) []string {
	names, cached := c.subsets[service]
	if !cached {
		names = c.ix.NamedSubsets(service)
		c.subsets[service] = names
	}
	return names
}

// isExternal reports whether a name belongs to an external service. See forwardedLabels.
func (c *checker) isExternal(name string) bool {
	ref, _ := spec.ParseRef(name, "") // an invalid name matches no service
	_, external := c.ix.External(ref)
	return external
}

func (c *checker) workload(name string) (*policy.Workload, bool) {
	ref, err := spec.ParseRef(name, "")
	if err != nil {
		return nil, false
	}
	return c.ix.Workload(ref)
}

// grantsFor returns the names of the grants that apply to a port.
func (c *checker) grantsFor(t target) []string {
	names, cached := c.grants[t]
	if ref, err := spec.ParseRef(t.service, ""); !cached && err == nil {
		for _, r := range c.ix.Rules(ref, t.port) {
			names = append(names, r.Grant.String())
		}
		c.grants[t] = names
	}
	return names
}

// mayCall reports whether the proxy of the reporting workload has a route to a port.
func (c *checker) mayCall(workload string, t target) bool {
	if ref, err := spec.ParseRef(workload, ""); c.callable == nil && err == nil {
		c.callable = map[target]bool{}
		for _, d := range c.ix.Destinations(ref) {
			c.callable[target{d.Service.String(), d.Port.Name}] = true
			for _, member := range d.Members { // a ServiceRoute can choose one of them
				c.callable[target{member.String(), d.Port.Name}] = true
			}
		}
		for _, e := range c.ix.Externals(ref) {
			c.callable[target{e.Service.String(), spec.ExternalPort}] = true
		}
	}
	return c.callable[t]
}

// An egress gateway counts the traffic of its external services as a service's own proxy would, so that the counts do
// not depend on the callers' hosts. A caller's proxy adds only the calls that it denies or cannot deliver.

// forwardedLabels changes the labels of traffic that a gateway received so that they name the external service. It does
// so only if a recent spec sends the service through that gateway, because a proxy must not report on other calls.
func forwardedLabels(recent []*policy.Index, l Labels) Labels {
	if name, ok := xds.TargetOfPort(l.Port); ok && !l.ByCaller {
		gateway, _ := spec.ParseRef(l.Service, "") // an invalid name is not a gateway
		service, _ := spec.ParseRef(name, "")
		if slices.ContainsFunc(recent, func(ix *policy.Index) bool { return ix.IsTarget(gateway, service) }) {
			l.Service, l.Port = name, spec.ExternalPort
		}
		return l
	}
	service, _, ok := policy.ParseGatewayPort(l.Port)
	if ok && !l.ByCaller && slices.ContainsFunc(recent, func(ix *policy.Index) bool {
		g, forwarded := ix.GatewayOf(service)
		return forwarded && g.Ref.String() == l.Service
	}) {
		l.Service, l.Port = service.String(), spec.ExternalPort
	}
	return l
}

// leftToGateway reports whether a caller's sample describes connections that the service's gateway counts. The
// listeners that count them are shared with the services that have no gateway.
func leftToGateway(ix *policy.Index, s *ztv1.TrafficSample) bool {
	if !s.Outbound || !s.Tcp || s.Denied || s.Failed || s.Port != spec.ExternalPort {
		return false
	}
	service, _ := spec.ParseRef(s.Peer, "") // an invalid name has no gateway
	_, forwarded := ix.GatewayOf(service)
	return forwarded
}
