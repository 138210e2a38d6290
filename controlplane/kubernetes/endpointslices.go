package kubernetes

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

const (
	// serviceLabel is the EndpointSlice label that names the slice's Service.
	serviceLabel = "kubernetes.io/service-name"
	// managerLabel has the value sliceController on the EndpointSlices that Kubernetes derives from a selector.
	managerLabel    = "endpointslice.kubernetes.io/managed-by"
	sliceController = "endpointslice-controller.k8s.io"
)

// endpoint is one entry of a Service's EndpointSlices. Unless the entry refers to a pod of the slice's namespace
// that is either enrolled or migrating, only the ready field is meaningful.
type endpoint struct {
	ready   bool
	serving bool // ready, or terminating but still able to respond
	slice   *sliceObject

	address  string
	workload string
	facts    *logv1.PodFacts // set if the pod is enrolled
	excepted []*policy.Port  // set if the pod has no sidecar; see migration
	node     string          // set if the Service is node-local
	zone     string          // set if the pod has no sidecar
	subsets  []string        // set if the pod has no sidecar
}

// target returns the pod's port for the named Service port, or 0 if the pod has none.
func (e endpoint) target(name string) uint32 {
	for _, p := range e.slice.Ports {
		if p.Name == name && p.Port > 0 && p.Port <= math.MaxUint16 { // Kubernetes does not validate the port range
			return uint32(p.Port)
		}
	}
	return 0
}

// sliceReader resolves the entries of EndpointSlices to pods.
type sliceReader struct {
	*cluster
	extended   bool // see recordsAddresses
	members    map[string]member
	holders    map[string]*logv1.Instance // see addressHolders
	migrations map[spec.ServiceAccount]migration
	subsets    *subsetFinder
	byService  map[[2]string][]*sliceObject // by namespace and Service name
	byAddress  func() map[string]*podObject // computed lazily, because most clusters have no hand-written slices
}

func (c *cluster) newSliceReader(v *view.View, members map[string]member) *sliceReader {
	r := &sliceReader{
		cluster: c, extended: c.cfg.recordsAddresses(), members: members, holders: c.addressHolders(members), migrations: c.migrations(v),
		byService: c.slicesByService(), byAddress: sync.OnceValue(c.podsByAddress),
	}
	r.subsets = newSubsetFinder(r, v.Index)
	return r
}

func (c *cluster) slicesByService() map[[2]string][]*sliceObject {
	out := map[[2]string][]*sliceObject{}
	for s := range c.endpoints.all {
		key := [2]string{s.Namespace, s.Labels[serviceLabel]}
		out[key] = append(out[key], s)
	}
	return out
}

// endpointsOf returns the entries of a Service's EndpointSlices, in a deterministic order.
func (r *sliceReader) endpointsOf(s *serviceObject) (out []endpoint) {
	all := r.byService[[2]string{s.Namespace, s.Name}]
	slices.SortFunc(all, func(a, b *sliceObject) int { return strings.Compare(a.Name, b.Name) })
	local := r.isNodeLocal(s)
	for _, slice := range all {
		for _, entry := range slice.Endpoints {
			ready := entry.isReady()
			e := endpoint{ready: ready, serving: ready || entry.Conditions.Serving, slice: slice}
			uid, name := r.podOf(slice, entry)
			if m, enrolled := r.members[uid]; !enrolled {
				r.addMigrating(&e, uid, r.pods.get(slice.Namespace, name))
			} else if m.instance.Pod.Namespace == slice.Namespace { // anyone can create a slice that names pods in another namespace
				e.address, e.workload, e.facts = m.instance.Address, m.instance.Workload, m.facts
			}
			if local {
				e.node = r.nodeOf(slice.Namespace, name)
			}
			out = append(out, e)
		}
	}
	return out
}

// nodeOf returns the node of a pod, or "" if the pod is unknown.
func (c *cluster) nodeOf(namespace, name string) string {
	if p := c.pods.get(namespace, name); p != nil {
		return p.Spec.NodeName
	}
	return ""
}

// podOf returns the UID and name of the pod that an entry refers to. The pod may be in any namespace.
//
// In a hand-written slice, the address identifies the pod, as it does for kube-proxy, because targetRef may be
// missing or wrong. In a slice that Kubernetes manages, targetRef is more reliable, because the slice can briefly
// list an address that has already passed to another pod.
func (r *sliceReader) podOf(slice *sliceObject, e sliceEntry) (uid, name string) {
	if slice.Labels[managerLabel] == sliceController || len(e.Addresses) == 0 {
		return string(e.TargetRef.UID), e.TargetRef.Name
	}
	address := e.Addresses[0] // Kubernetes ignores further addresses
	if i := r.holders[address]; i != nil {
		return i.Pod.Uid, i.Pod.Name
	}
	if p := r.byAddress()[address]; p != nil {
		return string(p.UID), p.Name
	}
	return "", ""
}

// addressHolders returns the enrolled pod that currently has each IP address. An instance's own record is not
// enough, because a restarted pod can get a new address, and Kubernetes then gives the old address to a pod
// in any namespace. If Kubernetes still reports one address for two pods, the newer pod has the address.
func (c *cluster) addressHolders(members map[string]member) map[string]*logv1.Instance {
	out := make(map[string]*logv1.Instance, len(members))
	for _, m := range members {
		i := m.instance
		p := c.pods.get(i.Pod.Namespace, i.Pod.Name)
		if p == nil || p.Status.PodIP != i.Address {
			continue
		}
		for _, address := range p.addresses() {
			if had := out[address]; had == nil || cmp.Or(i.Enrolled.AsTime().Compare(had.Enrolled.AsTime()), strings.Compare(i.Id, had.Id)) > 0 {
				out[address] = i
			}
		}
	}
	return out
}

// podsByAddress is like addressHolders, but covers all running pods that have an address of their own.
func (c *cluster) podsByAddress() map[string]*podObject {
	out := map[string]*podObject{}
	for p := range c.pods.all {
		if p.Spec.HostNetwork || !p.is(string(p.UID)) {
			continue
		}
		for _, address := range p.addresses() {
			if had := out[address]; had == nil || cmp.Or(p.CreationTimestamp.Compare(had.CreationTimestamp.Time), cmp.Compare(p.UID, had.UID)) > 0 {
				out[address] = p
			}
		}
	}
	return out
}
