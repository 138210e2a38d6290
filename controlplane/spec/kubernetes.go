package spec

import (
	"cmp"
	"slices"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ServiceAccount is a service account of Kubernetes.
type ServiceAccount struct{ Cluster, Namespace, Name string }

func (a ServiceAccount) String() string { return a.Cluster + "/" + a.Namespace + "/" + a.Name }

// ServiceAccount returns the service account that a Workload names; false if it names none.
func (d *Document) ServiceAccount() (ServiceAccount, bool) {
	k := d.GetWorkload().GetAttest().GetKubernetes()
	return ServiceAccount{k.GetCluster(), cmp.Or(k.GetNamespace(), d.Ref().Namespace), cmp.Or(k.GetServiceAccount(), d.Ref().Name)}, k != nil
}

// Cluster returns what a Mesh says about a Kubernetes cluster, or nil.
func Cluster(m *ztv1.Mesh, name string) *ztv1.KubernetesCluster {
	for _, c := range m.GetKubernetes() {
		if c.GetName() == name {
			return c
		}
	}
	return nil
}

// PodsBelongTo returns the only namespace of the mesh whose workloads may name a namespace of a cluster. Whoever could
// name any would decide who calls the pods of other teams.
func PodsBelongTo(m *ztv1.Mesh, cluster, namespace string) string {
	return cmp.Or(Cluster(m, cluster).GetPodsBelongTo()[namespace], namespace)
}

// Owner returns the Kubernetes cluster that has the documents of a namespace; "" if admins apply them.
func Owner(m *ztv1.Mesh, namespace string) string {
	for _, c := range m.GetKubernetes() {
		if slices.Contains(c.GetOwns(), namespace) {
			return c.GetName()
		}
	}
	return ""
}

// OwnerProblem tells everybody else who the Owner of a namespace is.
func OwnerProblem(namespace, owner string) Problem {
	p := Problem{Code: CodeOtherOwner, File: "namespace " + namespace, Message: "its documents are applied with ztctl", Hint: hintOf(CodeOtherOwner)}
	if owner != "" {
		p.Message = "its documents are objects of the Kubernetes cluster " + owner
	}
	return p
}

// checkClusters checks what a Mesh says about Kubernetes.
func (r *documentChecker) checkClusters(m *ztv1.Mesh) {
	checkNamespace := func(path, name string) {
		if !names.Label(name) {
			r.report(codeBadName, path, "", "%s is not the name of a namespace", quote(name))
		}
	}
	owners, providers := map[string]string{}, map[string]bool{}
	for i, c := range m.GetKubernetes() {
		path := itemPath("spec.kubernetes", i)
		if Cluster(m, c.GetName()) != c {
			r.report(codeClusterTwice, path+".name", "", "the cluster %s appears twice", quote(c.GetName()))
		}
		if providers[c.GetProvider()] {
			r.report(codeClusterTwice, path+".provider", "", "another cluster has the provider %s, so their pods could not be told apart", quote(c.GetProvider()))
		}
		providers[c.GetProvider()] = c.GetProvider() != ""
		for j, ns := range c.GetOwns() {
			checkNamespace(itemPath(path+".owns", j), ns)
			if owners[ns] = cmp.Or(owners[ns], c.GetName()); owners[ns] != c.GetName() {
				r.report(codeOwnedTwice, itemPath(path+".owns", j), "", "the cluster %s already owns %s", owners[ns], quote(ns))
			}
		}
		for _, ns := range sortedKeys(c.GetPodsBelongTo()) {
			checkNamespace(keyPath(path+".podsBelongTo", ns), ns)
			checkNamespace(keyPath(path+".podsBelongTo", ns), c.GetPodsBelongTo()[ns])
		}
		if d := c.GetDomain(); d != "" && !names.Host(d) {
			r.report(codeBadValue, path+".domain", "Write a name such as cluster.local.", "%s is not a DNS domain", quote(d))
		}
	}
}

// SidecarPorts are the ports of agent and Envoy in a pod, besides EgressPort.
var SidecarPorts = []uint32{15006, 15008, 15020}

// checkInPods checks a workload that runs in pods.
func (r *documentChecker) checkInPods(w *ztv1.Workload) {
	k := w.GetAttest().GetKubernetes()
	if k == nil {
		return
	}
	if name := k.GetServiceAccount(); name != "" && !names.Host(name) {
		r.report(codeBadName, "spec.attest.kubernetes.serviceAccount", "", "%s is not the name of a service account", quote(name))
	}
	checkPort := func(path string, port uint32) {
		if slices.Contains(SidecarPorts, port) {
			r.report(codeReservedPort, path, "Choose another port.", "the port %d belongs to the sidecar", port)
		}
	}
	for i, p := range w.GetServes() {
		target, _ := loopback(p.GetTarget())
		checkPort(itemPath("spec.serves", i)+".port", p.GetPort())
		checkPort(itemPath("spec.serves", i)+".target", uint32(target.Port()))
	}
	for i, c := range w.GetTcpCalls() {
		checkPort(itemPath("spec.tcpCalls", i)+".localPort", c.GetLocalPort())
	}
}

// checkPods reports a workload that names the pods of another namespace.
func (c *setChecker) checkPods(d *Document) {
	a, ok := d.ServiceAccount()
	if to := PodsBelongTo(c.mesh.mesh(), a.Cluster, a.Namespace); ok && to != d.Ref().Namespace {
		c.report(d, codeForeignPods, "spec.attest.kubernetes", "", "the pods of %s in the cluster %s belong to the namespace %s", quote(a.Namespace), quote(a.Cluster), quote(to))
	}
}
