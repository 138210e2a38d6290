package agent_test

import (
	"maps"
	"slices"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// everyRouteField is like everyKind, but has the fields with which callers route their requests.
const everyRouteField = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http}, {name: rpc, port: 8081, protocol: grpc}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: all}
spec: {workloads: [orders]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web}
spec: {from: {workloads: [web]}, to: {services: [orders, all], ports: [http, rpc]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: ServiceRoute
metadata: {namespace: shop, name: orders}
spec:
  service: all
  ports: [http]
  rules:
  - paths: [/search]
    to: [{service: orders, weight: 9}, {service: orders, subset: canary}]
    timeout: 9s
    retry: {attempts: 3, statuses: [503], grpcStatuses: [unavailable], nonIdempotent: true, attemptTimeout: 2s, backoff: 30ms, budgetPercent: 40}
`

// routeEdits has one edit of everyRouteField for each field.
var routeEdits = map[protoreflect.FullName]edit{
	"ServiceRoute.service":            {"service: all", "service: orders", false},
	"ServiceRoute.ports":              {"[http]", "[http, rpc]", false},
	"ServiceRoute.kubernetes_service": {"  ports:", "  kubernetesService: front\n  ports:", false},
	"ServiceRoute.rules":              {"  rules:", "  rules:\n  - {paths: [/slow], timeout: 1m}", false},
	"RouteBackend.subset":             {"subset: canary", "subset: next", false},
	"RouteBackend.status":             {"service: orders, subset: canary", "status: 500", false},
	"RouteRule.name":                  {"timeout: 9s", "timeout: 9s\n    name: search", true},
	"RouteRule.timeout":               {"timeout: 9s", "timeout: 8s", false},
	"RouteRule.retry":                 {"  retry:", "  # retry:", false},
	"RouteRetry.attempts":             {"attempts: 3", "attempts: 1", false},
	"RouteRetry.statuses":             {"[503]", "[502, 503]", false},
	"RouteRetry.grpc_statuses":        {"[unavailable]", "[resource-exhausted]", false},
	"RouteRetry.attempt_timeout":      {"attemptTimeout: 2s", "attemptTimeout: 1s", false},
	"RouteRetry.backoff":              {"30ms", "60ms", false},
	"RouteRetry.non_idempotent":       {", grpcStatuses: [unavailable], nonIdempotent: true", "", false},
	"RouteRetry.budget_percent":       {"budgetPercent: 40", "budgetPercent: 10", false},
}

// TestEveryRouteField is like TestEveryField, with a caller and the service that it routes requests to.
func TestEveryRouteField(t *testing.T) {
	t.Parallel()
	changeEachField(t, everyRouteField, slices.Sorted(maps.Keys(routeEdits)), routeEdits, "shop/web", "shop/orders")
}
