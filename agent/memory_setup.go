package agent

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"strings"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/memory"
	"github.com/ztmesh/ztmesh/xds"
)

// keepDerivedHeap replaces the default limit of Envoy's heap with the default that a running Envoy has received. Otherwise,
// a change of the available memory would make the next restart of the agent replace Envoy.
func (a *Agent) keepDerivedHeap() {
	for i, p := range envoyproc.Find(a.cfg.DataDir) {
		if i == 0 && p.DerivedHeap != 0 {
			a.cfg.Envoy.MaxHeap = p.DerivedHeap
		}
		p.Release()
	}
	a.derivedHeap = a.cfg.Envoy.MaxHeap
}

// newMemoryGuard returns nil unless the agent runs Envoy on Linux, with a heap limit.
func (a *Agent) newMemoryGuard() *memory.Guard {
	if a.supervisor == nil || a.cfg.Envoy.MaxHeap == 0 || runtime.GOOS != "linux" {
		return nil
	}
	return a.guardOf(a.supervisor.PID, a.envoy.Get, envoyproc.NewResetter(a.runtime).Reset)
}

// newOldMemoryGuard is like newMemoryGuard, but for the old process of an upgrade.
func (a *Agent) newOldMemoryGuard() *memory.Guard {
	if a.memoryGuard == nil || !a.cfg.upgradesEnvoy() {
		return nil
	}
	return a.guardOf(a.supervisor.DrainingPID, a.getFromOld, a.resetInOld)
}

// guardOf returns the guard of one process.
func (a *Agent) guardOf(pid func() int, get func(context.Context, string) ([]byte, error), reset func(context.Context, string) (string, error)) *memory.Guard {
	return &memory.Guard{
		Limit: a.cfg.Envoy.MaxHeap, PID: pid, Admin: get, Logger: a.log,
		MaxConnections: xds.DefaultMaxConnections,
		Reset: func(ctx context.Context, selection string) (int, error) {
			lines, err := reset(ctx, selection)
			return len(slices.Collect(strings.Lines(lines))), err
		},
	}
}

// shedCloser returns a function that resets the HTTP/1.1 connections whose requests Envoy's overload manager has reset. It
// returns nil without a memory guard.
func (a *Agent) shedCloser() func(context.Context, []*accesslogdatav3.TCPAccessLogEntry) {
	if a.memoryGuard == nil {
		return nil
	}
	resetter := envoyproc.NewResetter(a.runtime)
	return func(ctx context.Context, entries []*accesslogdatav3.TCPAccessLogEntry) {
		var lines []string
		for _, e := range entries {
			if line := xds.ReadShedConnection(e.GetCommonProperties()); line != "" {
				lines = append(lines, line)
			}
		}
		if lines == nil {
			return
		}
		_, err := resetter.Reset(ctx, strings.Join(lines, "\n"))
		_, oldErr := a.resetInOld(ctx, strings.Join(lines, "\n"))
		if err := errors.Join(err, oldErr); err != nil && ctx.Err() == nil {
			a.log.Warn("clients whose requests Envoy has reset must wait for the idle timeout", "connections", len(lines), "error", err)
		}
	}
}

// limitSendQueues returns copies of the listeners with memory.LimitSendQueues applied. An Envoy that the agent does not
// run keeps its listeners, because it may have opened them under an earlier agent.
func (a *Agent) limitSendQueues(listeners []*discoveryv3.Resource) (out []*discoveryv3.Resource, err error) {
	if a.supervisor == nil {
		return listeners, nil
	}
	out = slices.Clone(listeners)
	for n, resource := range listeners {
		var l listenerv3.Listener
		if resource.GetResource().UnmarshalTo(&l) == nil && memory.LimitSendQueues(&l) {
			if out[n], err = envoyproc.WithListener(resource, &l); err != nil {
				return nil, err
			}
		}
	}
	return out, nil
}
