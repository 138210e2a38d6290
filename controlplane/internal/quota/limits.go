// Package quota defines the limits on the size of a namespace, and measures a namespace against them.
//
// A namespace's usage depends only on its own documents, addresses, and Kubernetes Services, and on the
// documents of the "mesh" namespace. No other namespace can therefore push it over a quota. The exception is Memory, which also
// depends on the callers and gateways that the namespace's documents select.
package quota

import (
	"cmp"
	"fmt"
	"slices"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Resource is something that a quota limits.
type Resource int

// The resources that have quotas.
const (
	Documents Resource = iota
	Services
	Pairs
	Addresses
	KubernetesPorts
	FurtherAddresses
	Memory // in MiB; Measure leaves it 0, because it depends on the compiled configurations
	numResources
)

// Amounts holds a number for each Resource.
type Amounts [numResources]int64

var resources = [numResources]struct {
	noun, setting string
	value         func(*ztv1.Quota) uint32
	byDefault     uint32
}{
	Documents:        {"documents", "documents", (*ztv1.Quota).GetDocuments, 50_000},
	Services:         {"services", "services", (*ztv1.Quota).GetServices, 8_000},
	Pairs:            {"caller-port pairs", "pairs", (*ztv1.Quota).GetPairs, 250_000},
	Addresses:        {"virtual addresses", "virtualAddressPercent", (*ztv1.Quota).GetVirtualAddressPercent, 25},
	KubernetesPorts:  {"Kubernetes ports", "kubernetesPorts", (*ztv1.Quota).GetKubernetesPorts, 10_000},
	FurtherAddresses: {"further addresses", "addresses", (*ztv1.Quota).GetAddresses, 4096},
	Memory:           {"MiB of memory", "memoryMiB", (*ztv1.Quota).GetMemoryMib, 256},
}

// String returns the plural noun for the resource.
func (r Resource) String() string { return resources[r].noun }

// Setting returns the name of the field in the Mesh's quotas that limits the resource.
func (r Resource) Setting() string { return resources[r].setting }

// Hint explains how to resolve a shortage of the resource in a namespace.
func (r Resource) Hint(namespace string) string {
	raise := fmt.Sprintf("an administrator to raise %s for namespace %s in the Mesh's quotas", r.Setting(), namespace)
	switch r {
	case Pairs:
		return "Allow fewer callers or ports in the namespace's grants, or ask " + raise + "."
	case Memory:
		return "Shorten those lists, for example by granting namespaces instead of workloads or path prefixes instead of paths, or ask " + raise + "."
	case Addresses:
		return fmt.Sprintf("The address of a deleted service counts until the namespace reuses it, which is possible after %d days. Ask %s, or to enlarge virtualCIDR.", reuseDays, raise)
	default:
		return fmt.Sprintf("Remove unused %s, or ask %s.", r, raise)
	}
}

// Limits returns the quotas of a namespace. The Mesh may be nil.
func Limits(m *ztv1.Mesh, namespace string) (out Amounts) {
	var own, all *ztv1.Quota
	for _, q := range m.GetQuotas() {
		if slices.Contains(q.GetNamespaces(), namespace) {
			own = q
		}
		if slices.Contains(q.GetNamespaces(), "*") {
			all = q
		}
	}
	for i, r := range resources {
		out[i] = int64(cmp.Or(r.value(own), r.value(all), r.byDefault))
	}
	_, capacity := Range(m)
	out[Addresses] = capacity * out[Addresses] / 100
	return out
}

// Low reports whether so little of a limit remains that operators should be warned.
func Low(used, limit int64) bool { return used*5 >= limit*4 }

// PortsOf returns the number of Kubernetes ports that a Service counts for. A headless Service lists no ports,
// and counts as one.
func PortsOf(s *logv1.KubernetesService) int64 {
	if s.GetAddress() == "" {
		return 1
	}
	return int64(len(s.GetPorts()))
}
