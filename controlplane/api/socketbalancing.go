package api

import (
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const warnSocketLoadBalancing = "socket-load-balancing"

// maxBalancedPods is the number of pods that a warning names.
const maxBalancedPods = 3

// socketBalancingWarnings returns a warning for each Kubernetes cluster in which a sidecar has detected socket load
// balancing.
func socketBalancingWarnings(proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	pods := map[string][]string{}
	for _, p := range proxies {
		if cluster, pod, inPod := strings.Cut(p.Pod, "/"); inPod && p.Connected && p.SocketLoadBalancing {
			pods[cluster] = append(pods[cluster], pod)
		}
	}
	for _, cluster := range slices.Sorted(maps.Keys(pods)) {
		out = append(out, &ztv1.Warning{
			Code: warnSocketLoadBalancing, Subject: cluster,
			Message: "the network plugin of Kubernetes cluster " + cluster + " replaces ClusterIPs before the sidecars see them, " +
				"so calls to Services may fail or bypass the mesh; affected pods: " + phrase.List(pods[cluster], maxBalancedPods),
			Hint: "with Cilium, set socketLB.hostNamespaceOnly=true; with Calico, set bpfConnectTimeLoadBalancing=Disabled; " +
				"then recreate the pods (see docs/operations/managed-kubernetes.md)",
		})
	}
	return out
}
