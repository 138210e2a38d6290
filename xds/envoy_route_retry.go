package xds

import (
	"strings"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// This file applies the timeout and the retries of a rule, for the routes of both gateways and services.
//
// A cluster's retry policy overrides those of all routes. A destination with a RetryBudget therefore has none in its cluster,
// and each of its routes carries either the default policy or that of a rule.
//
// Envoy's budget covers all retries of one routing priority. The requests that may be repeated after the application has
// received them use the high priority, which has the budget. The default priority keeps its unlimited retry.

// minRetries is the number of concurrent retries that every budget allows, so that a proxy with few requests can retry at all.
// The comment on RouteRetry.budget_percent in spec.proto repeats this number.
const minRetries = 3

// lowestBudget returns the RetryBudget of a destination after one more rule leads to it. The rule's retry may be nil.
func lowestBudget(budget uint32, retry *Retry) uint32 {
	if retry == nil || retry.Attempts == 0 || budget > 0 && budget < retry.BudgetPercent {
		return budget
	}
	return retry.BudgetPercent
}

// retriesByRule reports whether the routes to a destination have the retry policies. A port with PerConnection keeps the
// default retry, because each priority has its own connections.
func (d *Destination) retriesByRule() bool {
	return d.RetryBudget > 0 && d.Protocol.IsHTTP() && !d.PerConnection
}

// prepareRetries prepares a destination's cluster for the rules that retry. destinationCluster calls it.
func (b *builder) prepareRetries(c *clusterv3.Cluster, d *Destination) {
	if !d.retriesByRule() {
		return
	}
	b.changeHTTPOptions(c, func(o *upstreamhttpv3.HttpProtocolOptions) { o.RetryPolicy = nil })
	limits := proto.CloneOf(c.CircuitBreakers.Thresholds[0])
	// A budget_interval would only loosen the limit, because Envoy would still compare it with the concurrent retries.
	limits.Priority, limits.RetryBudget = corev3.RoutingPriority_HIGH, &clusterv3.CircuitBreakers_Thresholds_RetryBudget{
		BudgetPercent: &typev3.Percent{Value: float64(d.RetryBudget)}, MinRetryConcurrency: wrapperspb.UInt32(minRetries),
	}
	c.CircuitBreakers.Thresholds = append(c.CircuitBreakers.Thresholds, limits)
}

// keepDefaultRetry gives an action the retry policy that prepareRetries removes from the cluster. destinationRoutes calls it.
func (b *builder) keepDefaultRetry(action *routev3.RouteAction, d *Destination) {
	if d.retriesByRule() {
		var o upstreamhttpv3.HttpProtocolOptions
		b.retryPeers(&o)
		action.RetryPolicy = o.RetryPolicy
	}
}

// applyTimeoutAndRetry returns the routes with which a rule forwards requests to a destination. The routes must be one result
// of destinationRoutes, or its last element, and may be modified. If the rule has retries, the destination's RetryBudget must
// include them (see lowestBudget).
func (b *builder) applyTimeoutAndRetry(routes []*routev3.Route, d *Destination, timeout time.Duration, retry *Retry) []*routev3.Route {
	for _, r := range routes {
		if timeout > 0 && (d.Timeout == 0 || timeout < d.Timeout) {
			r.GetRoute().Timeout = durationpb.New(timeout)
		}
		// For an external service, the gateway still tries twice to connect, because the Target's listener has its own retry.
		if retry != nil && retry.Attempts == 0 { // the header overrides a cluster's policy too, and the router removes it
			r.RequestHeadersToAdd = append(r.RequestHeadersToAdd, setHeader("x-envoy-max-retries", "0"))
		}
	}
	if retry == nil || retry.Attempts == 0 || !d.retriesByRule() {
		return routes
	}
	unsent := routes[len(routes)-1]
	policy := unsent.GetRoute().RetryPolicy
	policy.NumRetries, policy.RetryBackOff.BaseInterval = wrapperspb.UInt32(retry.Attempts), durationpb.New(retry.Backoff)
	if retry.AttemptTimeout > 0 {
		policy.PerTryTimeout = durationpb.New(retry.AttemptTimeout)
	}
	repeated := proto.CloneOf(unsent)
	action := repeated.GetRoute()
	action.Priority, action.RetryPolicy.RetriableStatusCodes = corev3.RoutingPriority_HIGH, retry.Statuses
	action.RetryPolicy.RetryOn += ",reset,retriable-status-codes" // "reset" includes the end of PerTryTimeout
	switch {
	case retry.NonIdempotent:
		action.RetryPolicy.RetryOn = strings.Join(append([]string{action.RetryPolicy.RetryOn}, retry.GRPCStatuses...), ",")
		return []*routev3.Route{repeated}
	case d.Protocol == GRPC:
		return []*routev3.Route{unsent}
	}
	repeated.Match.Headers = append(repeated.Match.Headers, headerMatches(":method", idempotentMethods))
	return []*routev3.Route{repeated, unsent}
}
