package quota

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// The Memory quota applies to the estimates of xds.Config.Costs. These constants derive the other limits from it.
const (
	// budgetFactor is the multiple of the quota above which a server withholds documents. A namespace can be that far over its
	// quota only with documents that an earlier release stored, or after an admin has changed the Mesh.
	budgetFactor = 3
	// gatewayFactor is the multiple of its own namespace's quota that all namespaces together may need in a gateway.
	gatewayFactor = 2
	// FreeServerBytes is what a namespace may need in a server for each workload without being charged. It is less than a server
	// needs for any proxy, and spares ordinary changes from compiling the unchanged workloads.
	FreeServerBytes = 128 << 10
)

// MemoryBytes returns the Memory quota of a namespace in bytes. The Mesh may be nil.
func MemoryBytes(m *ztv1.Mesh, namespace string) int64 { return Limits(m, namespace)[Memory] << 20 }

// LeastMemoryBytes returns a number that is not above the result of MemoryBytes for any namespace.
func LeastMemoryBytes(m *ztv1.Mesh) int64 {
	least := resources[Memory].byDefault
	for _, q := range m.GetQuotas() {
		least = min(least, cmp.Or(q.GetMemoryMib(), least))
	}
	return int64(least) << 20
}

// GatewayBytes returns what all namespaces together may need in the proxies of a gateway, given the gateway's namespace.
func GatewayBytes(m *ztv1.Mesh, namespace string) int64 {
	return gatewayFactor * MemoryBytes(m, namespace)
}

// Budget returns the most that a server lets a namespace need in one proxy. A quota below the default does not lower it.
func Budget(m *ztv1.Mesh, namespace string) int64 {
	return budgetFactor * max(MemoryBytes(m, namespace), MemoryBytes(nil, namespace))
}

// SameBudgets reports whether two Meshes certainly have the same result of Budget for every namespace.
func SameBudgets(a, b *ztv1.Mesh) bool {
	raised := func(q *ztv1.Quota) bool { return q.GetMemoryMib() > resources[Memory].byDefault }
	return !slices.ContainsFunc(a.GetQuotas(), raised) && !slices.ContainsFunc(b.GetQuotas(), raised) ||
		slices.EqualFunc(a.GetQuotas(), b.GetQuotas(), func(x, y *ztv1.Quota) bool {
			return x.GetMemoryMib() == y.GetMemoryMib() && slices.Equal(x.GetNamespaces(), y.GetNamespaces())
		})
}

func add(a, b xds.Cost) xds.Cost {
	return xds.Cost{Proxy: a.Proxy + b.Proxy, Server: a.Server + b.Server}
}

// Total returns the cost of a configuration, which may be nil.
func Total(c *xds.Config) (sum xds.Cost) {
	if c != nil {
		c.Costs(func(_ xds.Source, cost xds.Cost) { sum = add(sum, cost) })
	}
	return sum
}

// An Account is charged for documents. A namespace has a second one for its Blocks, so that no other document can hold up a Block.
// The quota applies to each.
type Account struct {
	Namespace string
	Blocks    bool
}

// Compare orders accounts by namespace, with the Blocks last.
func (a Account) Compare(b Account) int {
	if a.Namespace != b.Namespace || a.Blocks == b.Blocks {
		return cmp.Compare(a.Namespace, b.Namespace)
	} else if a.Blocks {
		return 1
	}
	return -1
}

func (a Account) String() string {
	if a.Blocks {
		return "the Blocks of namespace " + a.Namespace
	}
	return "namespace " + a.Namespace
}

func accountOf(s xds.Source) Account {
	namespace, _, _ := strings.Cut(s.Name, "/")
	return Account{namespace, s.Kind == spec.KindBlock}
}

// Shares returns what each account adds to the cost of a configuration, which may be nil.
func Shares(c *xds.Config) map[Account]xds.Cost {
	out := map[Account]xds.Cost{}
	if c != nil {
		c.Costs(func(s xds.Source, cost xds.Cost) { out[accountOf(s)] = add(out[accountOf(s)], cost) })
	}
	return out
}

// Itemize returns what each document of an account adds to the cost of a configuration, which may be nil.
func Itemize(c *xds.Config, a Account) map[xds.Source]xds.Cost {
	out := map[xds.Source]xds.Cost{}
	if c != nil {
		c.Costs(func(s xds.Source, cost xds.Cost) {
			if accountOf(s) == a {
				out[s] = add(out[s], cost)
			}
		})
	}
	return out
}

// Largest returns the keys of a map, from the highest cost for a proxy to the lowest.
func Largest(costs map[xds.Source]xds.Cost) []xds.Source {
	return slices.SortedFunc(maps.Keys(costs), func(a, b xds.Source) int {
		return cmp.Or(cmp.Compare(costs[b].Proxy, costs[a].Proxy), cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
	})
}

// WithinBudget returns the configuration that a server may build. If a namespace exceeds its Budget, the result lacks the
// namespace's largest documents, so that the others fit into its quota. It depends only on the arguments, so all servers agree.
func WithinBudget(c *xds.Config, m *ztv1.Mesh) *xds.Config {
	if Total(c).Proxy <= Budget(nil, "") { // also true if c is nil
		return c
	}
	var withheld []xds.Source
	for a, share := range Shares(c) {
		budget := Budget(m, a.Namespace)
		if share.Proxy <= budget {
			continue
		}
		costs, room := removableCosts(c, a), budget/budgetFactor
		for _, s := range slices.Backward(Largest(costs)) {
			if room -= costs[s].Proxy; room < 0 {
				withheld = append(withheld, s)
			}
		}
	}
	if len(withheld) == 0 {
		return c
	}
	return c.Without(withheld)
}

// removableCosts is like Itemize, but has only the documents that xds.Config.Without can remove.
func removableCosts(c *xds.Config, a Account) map[xds.Source]xds.Cost {
	costs := Itemize(c, a)
	kept := Itemize(c.Without(slices.Collect(maps.Keys(costs))), a)
	maps.DeleteFunc(costs, func(s xds.Source, cost xds.Cost) bool { return kept[s].Proxy >= cost.Proxy })
	return costs
}
