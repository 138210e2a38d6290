package main

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// callersPerService is the number of services that call each service. It is also the number of services that
// each service calls.
const callersPerService = 5

// servedPort is the usual port of a service.
const servedPort = 8080

// namespace is the namespace of all services, or the start of the names of their namespaces.
const namespace = "bench"

// The workload type describes a fleet by its number of services and the number of proxies per service. The
// services form a ring, in which each service is called by the next five, unless the mesh is open.
type workload struct {
	services, proxies int
	kind              proxyKind
	namespaceSize     int  // the number of services in each namespace; 0 puts all of them in one
	open              bool // one Grant lets every workload call every service
	connectFirst      bool // that Grant is applied only after the proxies have connected
}

func parseWorkload(text string) (workload, error) {
	s, k, ok := strings.Cut(text, "x")
	services, err1 := strconv.Atoi(s)
	proxies, err2 := strconv.Atoi(k)
	if !ok || err1 != nil || err2 != nil || proxies < 1 || services < 2*callersPerService {
		return workload{}, fmt.Errorf("invalid workload %q; use SERVICESxPROXIES with at least %d services and 1 proxy, such as 100x10", text, 2*callersPerService)
	}
	return workload{services: services, proxies: proxies}, nil
}

func (w workload) String() string { return fmt.Sprintf("W(%d,%d)", w.services, w.proxies) }

func (w workload) total() int { return w.services * w.proxies }

func (w workload) name(i int) string { return fmt.Sprintf("s%05d", i%w.services) }

func (w workload) namespace(i int) string {
	if w.namespaceSize == 0 {
		return namespace
	}
	return fmt.Sprint(namespace, i%w.services/w.namespaceSize)
}

func (w workload) ref(i int) string { return w.namespace(i) + "/" + w.name(i) }

// port returns the only port of service i. In an open mesh, neighboring services have different ports.
func (w workload) port(i int) uint32 {
	if w.open {
		return uint32(servedPort + i%10)
	}
	return servedPort
}

// The instance method returns instance n of the fleet, which belongs to service i. It is not enrolled yet.
func (w workload) instance(i, n int) instance {
	return instance{Workload: w.ref(i), Kind: w.kind.of(i % w.services), Address: w.kind.address(n)}
}

// spec returns the documents that exist before the proxies connect.
func (w workload) spec() string {
	var b strings.Builder
	for i := range w.services {
		attest := ""
		if w.kind.of(i) == sidecars {
			attest = ", attest: {kubernetes: {cluster: " + kubernetesCluster + "}}"
		}
		serves := fmt.Sprintf("{serves: [{name: http, port: %d, protocol: http}]%s}", w.port(i), attest)
		b.WriteString(workloadDocument(spec.Ref{Namespace: w.namespace(i), Name: w.name(i)}, serves))
		if !w.open {
			b.WriteString(w.grant(i, callersPerService))
		}
	}
	if w.open && !w.connectFirst {
		b.WriteString(openGrant())
	}
	return b.String()
}

// openGrant returns the Grant of an open mesh.
func openGrant() string {
	return document("Grant", spec.Ref{Namespace: "mesh", Name: "open"}, "{from: {anyWorkload: true}, to: {allServices: true, ports: [http]}}")
}

// document returns a document whose spec is in YAML's flow style, followed by a separator.
func document(kind string, name spec.Ref, fields string) string {
	return fmt.Sprintf("apiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n---\n", kind, name.Namespace, name.Name, fields)
}

func workloadDocument(name spec.Ref, fields string) string {
	return document(spec.KindWorkload, name, fields)
}

// defaultQuotaServices is the number of services that a namespace may have by default.
const defaultQuotaServices = 8000

// quotas returns a Mesh whose quotas leave room for the workload and its changes.
func (w workload) quotas() string {
	services := 2*w.services + defaultQuotaServices
	pairs := 2 * callersPerService * services
	if w.open {
		pairs = min(services*services, math.MaxInt32)
	}
	return fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec:
  trustDomain: %s
  quotas: [{namespaces: ["*"], documents: %d, services: %d, pairs: %d, virtualAddressPercent: 100}]
`, trustDomain, 3*services, services, pairs)
}

// grant returns a Grant that lets the next n services call service i.
func (w workload) grant(i, n int) string {
	callers := make([]string, n)
	for j := range callers {
		callers[j] = strings.TrimPrefix(w.ref(i+1+j), w.namespace(i)+"/")
	}
	return fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: %s, name: %s}
spec:
  from: {workloads: [%s]}
  to: {services: [%s], methods: [GET, POST], paths: [/api/**, /status]}
---
`, w.namespace(i), w.name(i), strings.Join(callers, ", "), w.name(i))
}

// wideGrant returns a Grant that covers every service and therefore changes the policy of every proxy.
func (w workload) wideGrant(round int) string {
	return fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: mesh, name: everywhere}
spec:
  from: {workloads: [%s]}
  to: {allServices: true, ports: [http], methods: [GET], paths: [/round/%d]}
---
`, w.ref(0), round)
}
