package spec

import (
	"cmp"
	"iter"
	"path"
	"slices"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ServiceAccount identifies a Kubernetes service account.
type ServiceAccount struct{ Cluster, Namespace, Name string }

func (a ServiceAccount) String() string { return a.Cluster + "/" + a.Namespace + "/" + a.Name }

// ServiceAccount returns the Kubernetes service account that a Workload or an EdgeGateway selects. It returns
// false if the document selects none.
func (d *Document) ServiceAccount() (ServiceAccount, bool) {
	k := d.AsWorkload().GetAttest().GetKubernetes()
	return ServiceAccount{k.GetCluster(), cmp.Or(k.GetNamespace(), d.Ref().Namespace), cmp.Or(k.GetServiceAccount(), d.Ref().Name)}, k != nil
}

// Cluster returns the Mesh's settings for the named Kubernetes cluster, or nil if the Mesh has none.
func Cluster(m *ztv1.Mesh, name string) *ztv1.KubernetesCluster {
	for _, c := range m.GetKubernetes() {
		if c.GetName() == name {
			return c
		}
	}
	return nil
}

// PodsBelongTo returns the mesh namespace that owns the pods in a Kubernetes namespace. Only workloads in
// that mesh namespace may select the pods. If any workload could select them, a spec author could claim
// another team's pods and then write the grants that decide who may call them.
func PodsBelongTo(m *ztv1.Mesh, cluster, namespace string) string {
	return cmp.Or(Cluster(m, cluster).GetPodsBelongTo()[namespace], namespace)
}

// RefusesWithoutWorkload reports whether the sidecars of a service account's pods refuse all outbound traffic while no
// Workload selects the account.
func RefusesWithoutWorkload(m *ztv1.Mesh, account ServiceAccount) bool {
	namespace := PodsBelongTo(m, account.Cluster, account.Namespace)
	// Unlike a pattern in owns, a pattern also covers a Kubernetes namespace that is named "mesh".
	return slices.ContainsFunc(m.GetRefuseWithoutWorkload(), func(entry string) bool {
		matches, _ := path.Match(entry, namespace) // a valid entry is a valid pattern
		return matches
	})
}

// checkClusters checks the Mesh's Kubernetes cluster settings.
func (r *documentChecker) checkClusters(m *ztv1.Mesh) {
	checkNamespace := func(path, name string) {
		if !names.Label(name) {
			r.report(codeBadName, path, "", "%s is not a valid namespace name", quote(name))
		}
	}
	for i, ns := range m.GetRefuseWithoutWorkload() {
		r.checkNamespacePattern(itemPath("spec.refuseWithoutWorkload", i), ns)
	}
	owners, providers := map[string]string{}, map[string]bool{}
	for i, c := range m.GetKubernetes() {
		path := itemPath("spec.kubernetes", i)
		if Cluster(m, c.GetName()) != c {
			r.report(codeClusterTwice, path+".name", "", "cluster %s is listed twice", quote(c.GetName()))
		}
		if providers[c.GetProvider()] {
			r.report(codeClusterTwice, path+".provider", "", "another cluster also uses provider %s, so the pods of the two clusters could not be distinguished", quote(c.GetProvider()))
		}
		providers[c.GetProvider()] = c.GetProvider() != ""
		for j, ns := range c.GetOwns() {
			r.checkNamespacePattern(itemPath(path+".owns", j), ns)
			if owners[ns] = cmp.Or(owners[ns], c.GetName()); owners[ns] != c.GetName() {
				r.report(codeOwnedTwice, itemPath(path+".owns", j), "", "cluster %s already owns namespace %s", owners[ns], quote(ns))
			}
		}
		for _, ns := range sortedKeys(c.GetPodsBelongTo()) {
			checkNamespace(keyPath(path+".podsBelongTo", ns), ns)
			checkNamespace(keyPath(path+".podsBelongTo", ns), c.GetPodsBelongTo()[ns])
		}
		if d := c.GetDomain(); d != "" && !names.Host(d) {
			r.report(codeBadValue, path+".domain", "Use a DNS name, such as cluster.local.", "%s is not a valid DNS domain", quote(d))
		}
	}
}

// SidecarPorts lists the ports other than EgressPort that the agent and Envoy use in a pod.
var SidecarPorts = []uint32{15006, 15008, 15020}

// checkInPods checks a workload that runs in pods.
func (r *documentChecker) checkInPods(w *ztv1.Workload) {
	k := w.GetAttest().GetKubernetes()
	if k == nil {
		return
	}
	if name := k.GetServiceAccount(); name != "" && !names.Host(name) {
		r.report(codeBadName, "spec.attest.kubernetes.serviceAccount", "", "%s is not a valid service account name", quote(name))
	}
	checkPort := func(path string, port uint32) {
		if slices.Contains(SidecarPorts, port) {
			r.report(codeReservedPort, path, "Use a different port.", "port %d is reserved for the sidecar", port)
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

// checkPods reports a problem if a workload selects pods owned by another mesh namespace.
func (c *setChecker) checkPods(d *Document) {
	a, ok := d.ServiceAccount()
	if to := PodsBelongTo(c.mesh.mesh(), a.Cluster, a.Namespace); ok && to != d.Ref().Namespace {
		c.report(d, codeForeignPods, "spec.attest.kubernetes", "", "the pods in namespace %s of cluster %s belong to mesh namespace %s", quote(a.Namespace), quote(a.Cluster), quote(to))
	}
}

// WorkloadOf returns the Workload or gateway that selects a service account, or nil if there is none. The
// inNamespace function returns the documents of a namespace.
func WorkloadOf(m *ztv1.Mesh, account ServiceAccount, inNamespace func(string) iter.Seq[*Document]) *Document {
	if d := networkGatewayOf(m, account); d != nil {
		return d
	}
	for d := range inNamespace(PodsBelongTo(m, account.Cluster, account.Namespace)) {
		if a, ok := d.ServiceAccount(); ok && a == account {
			return d
		}
	}
	return nil
}
