package xds

import (
	"cmp"
	"time"

	bootstrapv3 "github.com/envoyproxy/go-control-plane/envoy/config/bootstrap/v3"
	overloadv3 "github.com/envoyproxy/go-control-plane/envoy/config/overload/v3"
	downstreamv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/resource_monitors/downstream_connections/v3"
	fixedheapv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/resource_monitors/fixed_heap/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/ztmesh/ztmesh/internal/wire/heaplimit"
)

// DefaultMaxConnections is the default limit on a proxy's downstream connections.
const DefaultMaxConnections = 50_000

const (
	connectionMonitor = "envoy.resource_monitors.global_downstream_max_connections"
	heapMonitor       = "envoy.resource_monitors.fixed_heap"

	// ConnectionPressure is the Envoy gauge with the percentage of BootstrapConfig.MaxConnections that is in use.
	ConnectionPressure = "overload." + connectionMonitor + ".pressure"

	// smallestTracked is the binary logarithm of the fewest buffered bytes for which Envoy may reset a stream. Envoy sorts
	// streams into eight classes, so the first streams to be reset are those that hold at least 4 MiB.
	smallestTracked = 15
)

// overloadManager limits the total number of connections across all listeners.
func (b *builder) overloadManager(limit int64) *overloadv3.OverloadManager {
	return &overloadv3.OverloadManager{ResourceMonitors: []*overloadv3.ResourceMonitor{
		b.resourceMonitor(connectionMonitor, &downstreamv3.DownstreamConnectionsConfig{MaxActiveDownstreamConnections: cmp.Or(limit, DefaultMaxConnections)}),
	}}
}

// limitHeap adds the overload actions for BootstrapConfig.MaxHeap.
func (b *builder) limitHeap(bs *bootstrapv3.Bootstrap, limit uint64) {
	if limit == 0 {
		return
	}
	// By default, Envoy also counts the allocator's caches and fragments. They do not shrink while Envoy rejects all work,
	// so it might never recover.
	bs.LayeredRuntime.Layers[0].GetStaticLayer().Fields["envoy.reloadable_features.fixed_heap_use_allocated"] = structpb.NewBoolValue(true)
	m := bs.OverloadManager
	m.ResourceMonitors = append(m.ResourceMonitors, b.resourceMonitor(heapMonitor, &fixedheapv3.FixedHeapConfig{MaxHeapSizeBytes: limit}))
	// The heap must not outgrow a class of streams by much between two measurements.
	m.RefreshInterval = durationpb.New(min(heaplimit.TimeToFill(limit/8), time.Second))
	// Only HTTP/2 codecs charge buffers to a stream, so an HTTP/1.1 client is covered only if its upstream uses HTTP/2.
	// Unless an agent resets its connection, such a client learns of a reset stream only at the idleTimeout.
	m.BufferFactoryConfig = &overloadv3.BufferFactoryConfig{MinimumAccountToTrackPowerOfTwo: smallestTracked}
	// Envoy resets streams only when the value of the trigger changes, so the trigger must not saturate below the limit.
	// Each time, it resets at most 50 streams on each worker.
	growing := []*overloadv3.Trigger{{Name: heapMonitor, TriggerOneof: &overloadv3.Trigger_Scaled{
		Scaled: &overloadv3.ScaledTrigger{ScalingThreshold: heaplimit.ResetStreams, SaturationThreshold: 1},
	}}}
	full := []*overloadv3.Trigger{{Name: heapMonitor, TriggerOneof: &overloadv3.Trigger_Threshold{
		Threshold: &overloadv3.ThresholdTrigger{Value: heaplimit.RejectWork},
	}}}
	m.Actions = []*overloadv3.OverloadAction{
		{Name: "envoy.overload_actions.reset_high_memory_stream", Triggers: growing},
		{Name: "envoy.overload_actions.stop_accepting_requests", Triggers: full},
		{Name: "envoy.overload_actions.reject_incoming_connections", Triggers: full},
	}
}

func (b *builder) resourceMonitor(name string, config proto.Message) *overloadv3.ResourceMonitor {
	return &overloadv3.ResourceMonitor{Name: name, ConfigType: &overloadv3.ResourceMonitor_TypedConfig{TypedConfig: b.any(config)}}
}
