package compile

import (
	"cmp"
	"reflect"
	"slices"
	"sort"
	"strings"
	"weak"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// Batch compiles many workloads of one spec. It computes the destinations of wide grants once for all of their
// callers, and callers in one namespace share the list. A Batch is safe for concurrent use if its Memo is.
type Batch struct {
	ix, proposed *policy.Index
	number       func(service string) uint32
	memo         Memo
}

// A Memo returns the value for a comparable key. It calls compute only if it has no value for the key yet.
type Memo func(key any, compute func() any) any

// These types are the keys of a Batch's Memo.
type (
	classKey      string // a result of policy.Index.WideClass
	listKey       struct{ class, namespace string }
	validationKey struct{ list any }
	originKey     struct{ first *xds.Destination } // yields the first element of the class's list for a namespace's list

	// comparisonKey holds the first elements of two lists with the same length. It must not keep the lists in memory,
	// because each workload may have its own.
	comparisonKey [2]weak.Pointer[xds.Destination]
)

// wideClass holds the destinations that the callers of the same wide grants have in common.
type wideClass struct {
	wide *policy.Wide
	list []xds.Destination // in canonical order
}

// sharedList is the list of a wideClass with the names that one namespace uses.
type sharedList struct {
	list  []xds.Destination
	local []xds.Destination // the elements that may differ from those of the class
}

// NewBatch returns a Batch for the same indexes as Workload takes. If number is not nil, it provides the
// Destination.Number of each service. The memo must be empty, and must have no other purpose.
func NewBatch(ix, proposed *policy.Index, number func(service string) uint32, memo Memo) *Batch {
	return &Batch{ix: ix, proposed: proposed, number: number, memo: memo}
}

// Workload is like the function Workload, but the Destinations of the result must not be modified and are in the order of
// xds.Prepared.Config. A large gate may hold its callers in Inbound.GateSet. Config.GateEntries lists the callers of such a gate.
func (b *Batch) Workload(ref spec.Ref) (*xds.Config, error) {
	return (&compiler{ix: b.ix, proposed: b.proposed, batch: b}).workload(ref)
}

// Differs reports whether the result of Workload is an error or differs from the given configuration. A nil
// configuration stands for a workload that is not declared.
func (b *Batch) Differs(ref spec.Ref, other *xds.Config) bool {
	if _, declared := b.ix.Workload(ref); !declared || other == nil {
		return declared || other != nil
	}
	c := &compiler{ix: b.ix, trust: b.ix.Trust()}
	for i := range other.Inbound { // the rules differ most often, and are much cheaper to compile than the workload
		in := &other.Inbound[i]
		if in.Protocol.IsHTTP() && !reflect.DeepEqual(in.Rules, c.rules(b.ix.Rules(ref, in.Name))) {
			return true
		}
	}
	if _, class := b.classOf(ref); class != nil && len(class.list) != len(other.Destinations) && !class.wide.Extends(ref) {
		return true // saves copying the list for the workload's namespace
	}
	own, err := b.Workload(ref)
	if err != nil {
		return true
	}
	if n := len(own.Destinations); n == len(other.Destinations) && n > maxShortList {
		key := comparisonKey{weak.Make(&own.Destinations[0]), weak.Make(&other.Destinations[0])}
		rest := *own
		rest.Destinations = other.Destinations
		return !reflect.DeepEqual(&rest, other) || !cached(b.memo, key, func() bool { return reflect.DeepEqual(own.Destinations, other.Destinations) })
	}
	return !reflect.DeepEqual(own, other)
}

// maxShortList is the largest number of destinations or Kubernetes Services that each workload processes on its own.
const maxShortList = 50

// cached calls a Memo for a value of type T.
func cached[T any](memo Memo, key any, compute func() T) T {
	value, _ := memo(key, func() any { return compute() }).(T)
	return value
}

// classOf returns the class of a workload's wide grants and its key. The class is nil if the workload shares no destinations.
// The receiver may be nil.
func (b *Batch) classOf(ref spec.Ref) (string, *wideClass) {
	if b == nil || b.ix.ConsentOf(ref) != nil { // consent changes the settings of shared destinations
		return "", nil
	}
	key := b.ix.WideClass(ref)
	if key == "" {
		return "", nil
	}
	return key, cached(b.memo, classKey(key), func() *wideClass {
		c, wide := &compiler{ix: b.ix, batch: b}, b.ix.Wide(ref)
		return &wideClass{wide, canonical(c.numbered(c.destinations(spec.Ref{}, wide.Destinations, wide.OtherNames)))}
	})
}

// callable returns the workload's destinations, and those among them that have not been validated yet.
func (c *compiler) callable(externals []policy.External) (all, unchecked []xds.Destination) {
	ref := c.w.Ref
	key, class := c.batch.classOf(ref)
	if class == nil {
		all = c.named(slices.DeleteFunc(c.ix.Destinations(ref), func(d policy.Destination) bool { return d.External }), externals) // see targets
		if c.batch != nil {
			all = canonical(all)
		}
		return all, all
	}
	memo := c.batch.memo
	shared := cached(memo, listKey{key, ref.Namespace}, func() *sharedList {
		local := canonical(c.named(class.wide.Local(ref), nil))
		list := overlay(class.list, local)
		if len(list) > 0 {
			cached(memo, originKey{&list[0]}, func() *xds.Destination { return &class.list[0] })
		}
		return &sharedList{list, local}
	})
	if all = shared.list; class.wide.HasOwn(ref) && class.wide.Extends(ref) || sharesName(all, externals) {
		unchecked = canonical(c.named(class.wide.Own(ref), externals))
		all = overlay(all, unchecked)
	} else if !cached(memo, validationKey{shared}, func() bool { return c.validates(shared.local) }) {
		unchecked = all
	}
	if !cached(memo, validationKey{class}, func() bool { return c.validates(class.list) }) {
		unchecked = all
	}
	return all, unchecked
}

// sharesName reports whether a host of an external service is a name of a destination, which may then lose that name.
func sharesName(list []xds.Destination, externals []policy.External) bool {
	hosts := map[string]bool{}
	for i := range externals {
		for _, host := range externals[i].Hosts {
			hosts[host] = true
		}
	}
	isHost := func(name string) bool { return hosts[name] }
	for i := 0; i < len(list) && len(hosts) > 0; i++ {
		if d := &list[i]; hosts[d.Host] || slices.ContainsFunc(d.Aliases, isHost) || slices.ContainsFunc(d.ServiceNames, isHost) {
			return true
		}
	}
	return false
}

// validates reports whether a list of destinations is valid.
func (c *compiler) validates(list []xds.Destination) bool {
	only := xds.Config{TrustDomain: c.ix.TrustDomain(), Workload: c.w.Ref.String(), ID: c.w.ID, MaxConnectionAge: 1, Destinations: list}
	return only.Validate() == nil
}

// named translates destinations, with the names that do not conflict with each other or with external hosts.
func (c *compiler) named(reached []policy.Destination, externals []policy.External) []xds.Destination {
	return c.numbered(c.destinations(c.w.Ref, reached, policy.OtherNames(reached, externals)))
}

func (c *compiler) numbered(list []xds.Destination) []xds.Destination {
	if c.batch != nil && c.batch.number != nil {
		for i := range list {
			list[i].Number = c.batch.number(list[i].Service)
		}
	}
	return list
}

// canonical sorts a new list and its names as package xds does, which then needs no copy of the list.
func canonical(list []xds.Destination) []xds.Destination {
	for i := range list {
		for _, names := range [][]string{list[i].Aliases, list[i].ServiceNames, list[i].IDs} {
			slices.Sort(names)
		}
	}
	slices.SortFunc(list, func(a, b xds.Destination) int {
		return cmp.Or(compareServices(a.Service, b.Service), strings.Compare(a.Port, b.Port))
	})
	return list
}

// compareServices orders services like the names of their clusters.
func compareServices(a, b string) int {
	n := min(len(a), len(b))
	if order := strings.Compare(a[:n], b[:n]); order != 0 {
		return order
	}
	return strings.Compare(a[n:]+"/", b[n:]+"/")
}

// overlay returns a list in which the replacements take the place of all ports of their services. Both arguments must be
// canonical. If the replacements change nothing, overlay returns the base itself.
func overlay(base, replacements []xds.Destination) []xds.Destination {
	var pieces [][]xds.Destination
	copied := 0
	for len(replacements) > 0 {
		service := replacements[0].Service
		_, next := portsOf(replacements, service)
		from, to := portsOf(base, service)
		if ports := replacements[:next]; !reflect.DeepEqual(base[from:to], ports) {
			pieces, copied = append(pieces, base[copied:from], ports), to
		}
		replacements = replacements[next:]
	}
	if pieces == nil {
		return base
	}
	return slices.Concat(append(pieces, base[copied:])...)
}

// portsOf returns the range of a canonical list that has, or would have, the ports of a service.
func portsOf(list []xds.Destination, service string) (from, to int) {
	from = sort.Search(len(list), func(i int) bool { return compareServices(list[i].Service, service) >= 0 })
	for to = from; to < len(list) && list[to].Service == service; {
		to++
	}
	return from, to
}
