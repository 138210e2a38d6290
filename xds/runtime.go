package xds

import (
	"hash/crc32"
	"math"
	"strings"

	runtimev3 "github.com/envoyproxy/go-control-plane/envoy/service/runtime/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
)

// This file builds the runtime layer (RTDS), which closes gates and sets sampling rates without changing a listener.

// Gates is like Runtime, but uses the default sample percentage for the decision log.
//
// Deprecated: Use [Runtime].
func Gates(closed []string) *Resource { return Runtime(closed, 0) }

// Runtime returns a proxy's runtime layer (RTDS). The layer sets each of the given gate keys to 0, which
// revokes one caller's access to one port (see GateKey). A caller whose key is absent from the layer keeps
// its access.
//
// The layer also carries Config.SamplePercent. That setting is not placed in a listener's access log, because
// changing it there would drain the listener's connections.
//
// In addition, the layer raises the size limit for regular expressions, because bootstrap configurations from
// earlier releases leave that limit too low. Proxies receive the layer before the policies that need the
// higher limit. The layer also disables internalResets.
func Runtime(closed []string, samplePercent uint32) *Resource {
	fields := make(map[string]*structpb.Value, len(closed)+2)
	fields[internalResets] = structpb.NewBoolValue(false)
	fields[expressionLimit] = structpb.NewNumberValue(maxExpression)
	if samplePercent != 0 {
		fields[decisionKey] = structpb.NewNumberValue(float64(samplePercent))
	}
	for _, key := range closed {
		fields[key] = structpb.NewNumberValue(0)
	}
	return mustResource(GatesName, &runtimev3.Runtime{Name: GatesName, Layer: &structpb.Struct{Fields: fields}})
}

// ClosedGates returns the keys of the gates that a runtime layer closes, in no particular order.
func ClosedGates(layer *Resource) (keys []string) { return ReadClosedGates(layer.Body) }

// ReadClosedGates is like ClosedGates for an encoded runtime layer, which may be nil.
func ReadClosedGates(layer *anypb.Any) (keys []string) {
	m := &runtimev3.Runtime{}
	_ = layer.UnmarshalTo(m) // anything else closes no gate
	for key := range m.GetLayer().GetFields() {
		if strings.HasPrefix(key, "zt.") { // see GateKeys
			keys = append(keys, key)
		}
	}
	return keys
}

// WithClosedGates returns a runtime layer that also closes the gates with the given keys.
func WithClosedGates(layer *Resource, keys []string) *Resource {
	if len(keys) == 0 {
		return layer
	}
	m, closed := decodeLayer(layer), structpb.NewNumberValue(0)
	before := len(m.Layer.Fields)
	for _, key := range keys {
		m.Layer.Fields[key] = closed
	}
	if len(m.Layer.Fields) == before {
		return layer
	}
	return mustResource(layer.Name, m)
}

func decodeLayer(layer *Resource) *runtimev3.Runtime {
	m := &runtimev3.Runtime{}
	if err := layer.Body.UnmarshalTo(m); err != nil {
		panic("xds: " + err.Error())
	}
	return m
}

// internalResets is the runtime key of the Envoy feature that passes resets through internal listeners. In Envoy 1.40,
// the feature also turns an orderly close into a reset, which discards the end of a response with "Connection: close".
// Without the feature, one side of a call that leaves the mesh sees the other side's reset as an orderly close.
const internalResets = "envoy.reloadable_features.enable_send_rst_on_user_space_socket"

// lateRouteSelection is the runtime key that makes a TCP proxy choose its cluster when it connects, instead of before the
// client's handshake. A network gateway needs it to choose the caller's cluster, and a server-first port to deny an instance.
const lateRouteSelection = "envoy.reloadable_features.tcp_proxy_delay_route_selection"

// WithSettings adds the setting that the overlay's filters need to a runtime layer.
func (o *Overlay) WithSettings(layer *Resource) *Resource {
	if o == nil || !o.handshakes {
		return layer
	}
	m := decodeLayer(layer)
	m.Layer.Fields[lateRouteSelection] = structpb.NewBoolValue(true)
	return mustResource(layer.Name, m)
}

// WithSettings adds the workload's settings, such as its access log mode and trace sampling rate, to a result of Runtime.
// They are not part of the listeners, because changing a listener drains its connections.
func (c *Config) WithSettings(layer *Resource) *Resource {
	late := c.Relay() != nil || c.blocksHandshakes()
	if c.AccessLog == "" && c.Tracing == nil && !late {
		return layer
	}
	m := decodeLayer(layer)
	fields := m.Layer.Fields
	if late {
		fields[lateRouteSelection] = structpb.NewBoolValue(true)
	}
	if c.AccessLog != "" {
		fields[logAllKey] = structpb.NewNumberValue(0)
	}
	if c.AccessLog == LogNothing {
		fields[logErrorsKey] = structpb.NewNumberValue(0)
	}
	if c.Tracing != nil { // Envoy defines these keys
		fields["tracing.random_sampling"] = structpb.NewStructValue(&structpb.Struct{Fields: map[string]*structpb.Value{
			"numerator": structpb.NewNumberValue(math.Round(c.tracePercent() * 100)), "denominator": structpb.NewStringValue("TEN_THOUSAND"),
		}})
		fields["tracing.opentelemetry.min_flush_spans"] = structpb.NewNumberValue(exportBatch)
		fields["tracing.opentelemetry.flush_interval_ms"] = structpb.NewNumberValue(float64(exportInterval.Milliseconds()))
	}
	return mustResource(layer.Name, m)
}

// WithCallerRank adds an instance's rank to a result of Runtime. All proxies of a workload have the same routes, so a route
// that divides callers compares its weights with that rank.
func WithCallerRank(layer *Resource, instance string) *Resource {
	m, rank := decodeLayer(layer), int(crc32.ChecksumIEEE([]byte(instance))%callerRanks)
	for n := 1; n < callerRanks; n++ {
		if m.Layer.Fields[rankKey(n)] = structpb.NewNumberValue(0); rank < n {
			m.Layer.Fields[rankKey(n)] = structpb.NewNumberValue(100)
		}
	}
	return mustResource(layer.Name, m)
}

// SameSettings reports whether two configurations need the same settings in their runtime layers.
func (c *Config) SameSettings(o *Config) bool {
	return c.SamplePercent == o.SamplePercent && c.AccessLog == o.AccessLog && (c.Tracing == nil) == (o.Tracing == nil) && c.tracePercent() == o.tracePercent() &&
		c.blocksHandshakes() == o.blocksHandshakes()
}

// tracePercent returns the percentage of requests without trace context for which the proxies start a trace.
func (c *Config) tracePercent() float64 {
	if c.Tracing == nil || c.Tracing.IsCollector {
		return 0
	}
	return c.Tracing.SamplePercent
}
