package state

import (
	"fmt"
	"iter"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// The observed state of Kubernetes clusters is stored in the log, so that all servers send the same
// configuration to proxies, even while a server cannot reach a Kubernetes cluster.

// KubernetesServiceKey returns the key of a Service, in the form "cluster/namespace/name".
func KubernetesServiceKey(s *logv1.KubernetesService) string {
	return s.GetCluster() + "/" + s.GetNamespace() + "/" + s.GetName()
}

// KubernetesService returns a Kubernetes Service, if the Service routes to mesh workloads.
func (s *State) KubernetesService(cluster, namespace, name string) (*logv1.KubernetesService, bool) {
	return s.kubernetes.Get([]byte(KubernetesServiceKey(&logv1.KubernetesService{Cluster: cluster, Namespace: namespace, Name: name})))
}

// KubernetesServices returns the Kubernetes Services that route to mesh workloads, sorted by key. The result
// covers all Kubernetes clusters.
func (s *State) KubernetesServices() iter.Seq[*logv1.KubernetesService] { return values(s.kubernetes) }

// DiffKubernetesServices returns the Services that differ between two states. A changed Service appears
// twice, with the old version first. An added or removed Service appears once.
func DiffKubernetesServices(old, s *State) (out []*logv1.KubernetesService) {
	for _, key := range diff(old.kubernetes, s.kubernetes, sameMessage) {
		for _, st := range []*State{old, s} {
			if service, ok := st.kubernetes.Get([]byte(key)); ok {
				out = append(out, service)
			}
		}
	}
	return out
}

// KubernetesNodes returns the addresses of a Kubernetes cluster's nodes, or nil. The servers record them only while
// one of the cluster's Services has a node port.
func (s *State) KubernetesNodes(cluster string) *logv1.KubernetesNodes {
	nodes, _ := s.nodes.Get([]byte(cluster))
	return nodes
}

// DiffKubernetesNodes returns the clusters whose KubernetesNodes differ between two states.
func DiffKubernetesNodes(old, s *State) []string { return diff(old.nodes, s.nodes, sameMessage) }

func (s *State) applyKubernetesFacts(op *logv1.KubernetesFacts) Result {
	foreign := func(k *logv1.KubernetesService) bool { return k.GetCluster() != op.GetCluster() }
	if op.GetCluster() == "" || slices.ContainsFunc(op.GetPutServices(), foreign) || slices.ContainsFunc(op.GetDeleteServices(), foreign) ||
		op.GetNodes() != nil && op.GetNodes().GetCluster() != op.GetCluster() {
		return Result{Err: fmt.Errorf("%w: the observed Kubernetes state must describe exactly one cluster", ErrInvalid)}
	}
	for _, k := range op.GetPutServices() {
		if slices.ContainsFunc(k.GetPorts(), func(p *logv1.KubernetesPort) bool {
			return max(p.GetPort(), p.GetTarget(), p.GetNodePort()) > math.MaxUint16
		}) {
			return Result{Err: fmt.Errorf("%w: Service %s has a port that is out of range", ErrInvalid, KubernetesServiceKey(k))}
		}
	}
	c := Changes{KubernetesServices: len(op.GetPutServices())+len(op.GetDeleteServices()) > 0 || op.GetNodes() != nil}
	for _, p := range op.GetPods() {
		if in, _ := s.Instance(p.GetInstance()); in.GetPod().GetCluster() == op.GetCluster() {
			in = proto.CloneOf(in)
			in.Pod.Ready, in.Pod.Services, in.Zone, in.Weight = p.GetReady(), p.GetServices(), p.GetZone(), p.GetWeight()
			in.Pod.Node, in.Pod.SecondAddress, in.Pod.Subsets = p.GetNode(), p.GetSecondAddress(), p.GetSubsets()
			s.putInstance(in)
			c.InstanceIDs = append(c.InstanceIDs, in.GetId())
		}
	}
	for _, id := range op.GetGone() {
		if in, _ := s.Instance(id); in.GetPod().GetCluster() == op.GetCluster() {
			s.removeInstance(id)
			c.InstanceIDs = append(c.InstanceIDs, id)
		}
	}
	for _, k := range op.GetDeleteServices() {
		s.kubernetes, _, _ = s.kubernetes.Delete([]byte(KubernetesServiceKey(k)))
	}
	for _, k := range op.GetPutServices() {
		s.kubernetes, _, _ = s.kubernetes.Insert([]byte(KubernetesServiceKey(k)), k)
	}
	if nodes := op.GetNodes(); len(nodes.GetAddresses()) > 0 {
		s.nodes, _, _ = s.nodes.Insert([]byte(op.GetCluster()), nodes)
	} else if nodes != nil {
		s.nodes, _, _ = s.nodes.Delete([]byte(op.GetCluster()))
	}
	return Result{Changed: c.Union()} // Union sorts the instance IDs.
}
