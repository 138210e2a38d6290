package serve

import (
	"iter"
	"slices"

	"github.com/ztmesh/ztmesh/xds"
)

// Under a wide grant, every proxy subscribes to thousands of endpoint lists, and some list changes all the time. Such a
// proxy records which lists have changed, so that its streams do not have to compare all of them for each change.

// maxEndpointChanges is the number of changes that a proxy records. A stream that is further behind compares everything.
const maxEndpointChanges = 32

// endpointChanges lists the clusters whose endpoints changed in each of the latest generations of that type, ending with the
// current generation. Nothing else changed the proxy's endpoints in these generations. The lists are immutable.
type endpointChanges [][]string

func (e endpointChanges) with(clusters []string) endpointChanges {
	return slices.Concat(e[max(0, len(e)+1-maxEndpointChanges):], endpointChanges{clusters})
}

// unsettled yields the subscribed names, but may omit endpoints that have not changed since the generation w.settled.
func (w *watch) unsettled(c *proxyConfig) iter.Seq[string] {
	current, recorded := c.generations[typeIndex(xds.EndpointType)], uint64(len(c.endpointChanges))
	if w.settled == 0 || w.settled > current || current-w.settled > recorded {
		return w.subscribed.all()
	}
	names := slices.Concat(c.endpointChanges[recorded-(current-w.settled):]...)
	slices.Sort(names)
	return slices.Values(slices.DeleteFunc(slices.Compact(names), func(name string) bool { return !w.subscribed.has(name) }))
}
