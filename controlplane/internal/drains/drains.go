// Package drains finds the open connections that a change ends although they keep their access. It compares the listeners that
// the proxies get before and after the change, so it needs no list of the settings that are part of a listener.
package drains

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/internal/wire/listenerdrain"
	"github.com/ztmesh/ztmesh/xds"
)

// A Proxy describes the proxies of a workload that get the same listeners, and drain them for the same time.
type Proxy struct {
	Host      xds.HostFeatures
	DrainTime time.Duration
}

// Default returns the Proxy of this release on a kind of host.
func Default(host capability.Host) Proxy {
	features := xds.Features(capability.Of(capability.Current, host, capability.ByDefault))
	if host == capability.Agentless {
		return Proxy{xds.HostFeatures{Secrets: xds.FromADS, Features: features}, listenerdrain.EnvoyDefault}
	}
	return Proxy{xds.HostFeatures{Secrets: xds.FromAgent, Features: features}, listenerdrain.Time}
}

// The kinds of connections, as the start of a list of the places where they end.
const (
	public    = "tunnels, WebSockets and HTTP streams through"
	tcp       = "TCP connections and tunnels to"
	streams   = "WebSockets and HTTP streams to"
	forwarded = "connections through"
	outbound  = "outbound connections of"
	calls     = "outbound WebSockets and HTTP streams of"
)

// A group is the subject of one warning.
type group struct {
	after time.Duration
	kind  string
}

// Find returns a warning for each kind of connection that a change ends. It compares the given workloads, of which those that
// do not compile on both sides have no connections to lose.
func Find(old, next *policy.Index, workloads []spec.Ref, proxies func(spec.Ref) []Proxy, stop policy.Stop) (out spec.Problems) {
	oldBatch, nextBatch := compile.NewBatch(old, nil, nil, newMemo()), compile.NewBatch(next, nil, nil, newMemo())
	cache, places := xds.NewCache(unshared{}), map[group][]string{}
	for _, ref := range workloads {
		if stop.Stopped() {
			return nil
		}
		before, _ := oldBatch.Workload(ref)
		after, _ := nextBatch.Workload(ref)
		if before == nil || after == nil {
			continue
		}
		for _, p := range proxies(ref) {
			listeners, _ := cache.DrainedListeners(before, after, p.Host) // a proxy keeps its listeners if the new ones cannot be built
			for g, list := range describe(before, after, listeners, p.DrainTime) {
				places[g] = append(places[g], list...)
			}
		}
	}
	for _, g := range slices.SortedFunc(maps.Keys(places), func(a, b group) int { return cmp.Or(cmp.Compare(a.after, b.after), cmp.Compare(a.kind, b.kind)) }) {
		slices.Sort(places[g])
		out = append(out, spec.Problem{
			Code: spec.CodeConnectionsEnd,
			Message: fmt.Sprintf("%s after this change, the proxies end the currently open %s %s",
				spec.FormatDuration(g.after), g.kind, phrase.List(slices.Compact(places[g]), 10)),
			Hint: "the change replaces their listeners; reconnect long-lived clients before that time, because undoing the change does not save their connections",
		})
	}
	return out
}

// describe returns the places of a workload's drained listeners, given its configuration before and after the change.
func describe(c, next *xds.Config, listeners map[string][]string, drainTime time.Duration) map[group][]string {
	out, allOutbound := map[group][]string{}, false
	for name, hosts := range listeners {
		after := drainTime
		add := func(kind, detail string) {
			out[group{after, kind}] = append(out[group{after, kind}], c.Workload+detail)
		}
		port := slices.IndexFunc(c.Inbound, func(in xds.Inbound) bool { return xds.InboundListener(in.Name) == name })
		switch {
		case xds.IsPublicListener(name):
			add(public, publicPlace(c.Ingress(), name, hosts))
		case c.Gateway != nil:
			add(forwarded, "")
		case port >= 0 && c.Inbound[port].Protocol.IsHTTP():
			add(streams, ":"+c.Inbound[port].Name)
		case port >= 0:
			if slices.ContainsFunc(next.Inbound, func(in xds.Inbound) bool { return in.Name == c.Inbound[port].Name && in.Protocol.IsHTTP() }) {
				after = min(after, listenerdrain.WithoutPolicy)
			}
			add(tcp, ":"+c.Inbound[port].Name)
		case name == xds.OutboundHTTP:
			add(calls, "")
		case calledService(c, name) != "":
			add(outbound, " to "+calledService(c, name))
		case strings.HasPrefix(name, "out/gateway"):
			add(outbound, " through an egress gateway")
		default:
			allOutbound = true
		}
	}
	if allOutbound {
		out[group{drainTime, outbound}] = []string{c.Workload}
		delete(out, group{drainTime, calls})
	}
	return out
}

// publicPlace returns the port of a public listener, and the hosts if only their connections end.
func publicPlace(in *xds.GatewayIngress, listener string, hosts []string) string {
	port := in.HTTPPort
	for _, p := range in.Ports {
		if xds.PublicRoutes(p.Port) == xds.RoutesOfPublicListener(listener) {
			port = p.Port
		}
	}
	if hosts == nil {
		return fmt.Sprint(":", port)
	}
	return fmt.Sprintf(":%d (%s)", port, phrase.List(hosts, 3))
}

// calledService returns the only service that an outbound listener leads to, or "".
func calledService(c *xds.Config, listener string) string {
	for _, t := range c.TCPCalls {
		if xds.TCPListener(t.LocalPort) == listener {
			return t.Service
		}
	}
	for i := range c.Egress {
		if strings.Contains(listener+"/", "/"+c.Egress[i].Service+"/") {
			return c.Egress[i].Service
		}
	}
	return ""
}

// unshared is the lock of a value that only one goroutine uses.
type unshared struct{}

func (unshared) Lock()   {}
func (unshared) Unlock() {}

func newMemo() compile.Memo {
	known := map[any]any{}
	return func(key any, compute func() any) any {
		if _, ok := known[key]; !ok {
			known[key] = compute()
		}
		return known[key]
	}
}
