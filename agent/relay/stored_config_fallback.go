package relay

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// controlPlane identifies the relay in Envoy's statistics.
var controlPlane = &corev3.ControlPlane{Identifier: "ztagent, without a server"}

// serveStored serves an ADS stream from the stored configuration until Envoy closes the stream. If a server
// becomes available first, serveStored closes the stream itself, so that Envoy opens a new stream that the
// relay can forward to the server.
func (r *Relay) serveStored(c *envoyCall, m *discoveryv3.DeltaDiscoveryRequest) error {
	ended := make(chan struct{})
	defer close(ended)
	go func() {
		for {
			s, _, changed := r.upstream.current()
			if s != nil {
				c.request.Body.Close() // unblocks c.receive
				return
			}
			select {
			case <-changed:
			case <-ended:
				return
			}
		}
	}()
	for nonce := 0; ; {
		for _, answer := range r.store.respond(m) {
			nonce++
			answer.Nonce, answer.ControlPlane = fmt.Sprint(nonce), controlPlane
			if err := c.send(answer, nil); err != nil {
				return err
			}
		}
		var err error
		if m, _, err = c.receive(); err != nil {
			return err
		}
		if m.ErrorDetail != nil {
			r.cfg.Logger.Error("the Envoy refuses its stored configuration", "type", m.TypeUrl, "error", m.ErrorDetail.Message)
			logBindFailure(r.cfg.Logger, m)
			r.processes.noteRejection(m)
		}
	}
}

// The respond method answers request m from the store. It returns only the requested resources that Envoy
// lacks. It never replaces a resource that Envoy already has, because Envoy's version may be newer than the
// stored version.
func (s *store) respond(m *discoveryv3.DeltaDiscoveryRequest) []*discoveryv3.DeltaDiscoveryResponse {
	out := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: m.TypeUrl}
	wildcard := m.ResponseNonce == "" && slices.Contains(wildcardTypes, m.TypeUrl)
	if wildcard && len(m.InitialResourceVersions) == 0 {
		out.Resources = s.all(m.TypeUrl)
	}
	for _, name := range m.ResourceNamesSubscribe {
		if _, has := m.InitialResourceVersions[name]; has || name == "*" {
			continue
		}
		if resource := s.get(m.TypeUrl, name); resource != nil {
			out.Resources = append(out.Resources, resource)
		} else if m.TypeUrl != xds.RuntimeType { // Envoy must not start without the runtime layer that closes its gates
			out.RemovedResources = append(out.RemovedResources, name)
		}
	}
	if len(out.Resources)+len(out.RemovedResources) == 0 && (!wildcard || len(m.InitialResourceVersions) > 0) {
		return nil
	}
	slices.SortFunc(out.Resources, func(a, b *discoveryv3.Resource) int { return cmp.Compare(a.Name, b.Name) })
	if m.TypeUrl != xds.ExtensionType && m.TypeUrl != xds.RuntimeType {
		return []*discoveryv3.DeltaDiscoveryResponse{out}
	}
	// Send one resource per response, as the servers do. Resources are not combined, because Envoy reports
	// only one version per response and rejects the whole response if any resource in it is invalid.
	var single []*discoveryv3.DeltaDiscoveryResponse
	if len(out.RemovedResources) > 0 {
		single = append(single, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: m.TypeUrl, RemovedResources: out.RemovedResources})
	}
	for _, resource := range out.Resources {
		single = append(single, &discoveryv3.DeltaDiscoveryResponse{
			TypeUrl: m.TypeUrl, SystemVersionInfo: resource.Version, Resources: []*discoveryv3.Resource{resource},
		})
	}
	return single
}

const (
	// The patience constant is how long the relay waits for a server before it serves Envoy the stored
	// configuration.
	patience = 300 * time.Millisecond
	// unusablePatience is how long the relay waits for a server if the stored configuration is unusable. The
	// relay then closes Envoy's stream, and Envoy retries.
	unusablePatience = 5 * time.Second
)

// findServer returns the server for an ADS stream, or nil if the stream must be served from the store. It
// returns an error if no server is reachable and the store is unusable.
func (r *Relay) findServer(ctx context.Context) (*server, error) {
	if s := r.upstream.wait(ctx, patience, true); s != nil {
		return s, nil
	}
	unusable := r.store.checkUsable()
	if unusable == nil {
		return nil, nil
	}
	if s := r.upstream.wait(ctx, unusablePatience, false); s != nil {
		return s, nil
	}
	r.logUnusable(unusable)
	return nil, unusable
}

// logUnusable logs why the stored configuration cannot be used. Envoy keeps retrying, so a repeat of the
// previous reason is not logged.
func (r *Relay) logUnusable(err error) {
	r.mu.Lock()
	logged := r.unusable == err.Error()
	r.unusable = err.Error()
	r.mu.Unlock()
	if !logged {
		r.cfg.Logger.Error("an Envoy that starts now has no listeners until a server can be reached: the stored configuration is not used", "reason", err)
	}
}
