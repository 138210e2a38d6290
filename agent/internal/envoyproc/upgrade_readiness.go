package envoyproc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	routeservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/route/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	readinessPoll = 100 * time.Millisecond
	// rejectionPatience is how long a new process may lack a resource after it has rejected one. The missing resource may
	// be a different one that is still on its way.
	rejectionPatience = 5 * time.Second
	// blockPatience is how long a Block may wait for a new process. Only that process has a stream to a server, so the serving
	// one may not get the Block until the attempt has ended.
	blockPatience = time.Second
)

var errBlockWaits = errors.New("a Block arrived before the new Envoy was ready, and must not wait for it; the agent will try again")

// A startupHold serves xds.StartupHold. It responds at once, except to the new process of an upgrade.
type startupHold struct {
	routeservicev3.UnimplementedRouteDiscoveryServiceServer

	mu      sync.Mutex
	serving string        // the process that never waits
	open    chan struct{} // nil or closed unless a new process must wait
}

// Register adds the services that Envoy needs from the supervisor to the gRPC server on the agent's socket.
func (s *Supervisor) Register(server *grpc.Server) {
	routeservicev3.RegisterRouteDiscoveryServiceServer(server, &s.hold)
}

// close makes every process but the given one wait, until the returned function is called.
func (h *startupHold) close(serving string) (release func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	open := make(chan struct{})
	h.serving, h.open = serving, open
	return sync.OnceFunc(func() { close(open) })
}

// StreamRoutes implements Envoy's route discovery service.
func (h *startupHold) StreamRoutes(stream routeservicev3.RouteDiscoveryService_StreamRoutesServer) error {
	request, err := stream.Recv()
	if err != nil {
		return err
	}
	h.mu.Lock()
	open, serving := h.open, h.serving
	h.mu.Unlock()
	if open != nil && xds.ProcessOf(request.GetNode()) != serving {
		if err := wait.For(stream.Context(), open); err != nil {
			return err
		}
	}
	routes, err := anypb.New(&routev3.RouteConfiguration{Name: xds.StartupHold})
	if err == nil {
		err = stream.Send(&discoveryv3.DiscoveryResponse{TypeUrl: xds.RouteType, VersionInfo: "1", Nonce: "1", Resources: []*anypb.Any{routes}})
	}
	for err == nil { // Envoy would reopen a closed stream
		_, err = stream.Recv()
	}
	return nil
}

// awaitReady calls release once a new process can serve whatever the old one serves, and returns when it listens.
func (s *Supervisor) awaitReady(ctx context.Context, next *Process, release func()) error {
	r := &readiness{upgrades: s.upgrades, old: s.serving, next: NewAdmin(s.upgrades.Files, datadir.NewAdminSocket), loading: map[string]bool{}}
	starting, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	go func() {
		if s.upgrades.AwaitBlock(starting) && wait.Sleep(starting, blockPatience) == nil {
			abort(errBlockWaits)
		}
	}()
	if err := r.await(starting, next, r.missing); err != nil {
		if errors.Is(context.Cause(starting), errBlockWaits) {
			return errBlockWaits
		}
		return err
	}
	release()
	// The process may have connections from now on, so only its own failure ends the attempt.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), adminPatience)
	defer cancel()
	return r.await(ctx, next, func(ctx context.Context) (string, error) {
		if !r.next.Serves(ctx) {
			return "its workers", nil
		}
		missing, _ := r.rejected(ctx) // a listener fails only now if the kernel denies the call to listen
		return missing, nil
	})
}

// readiness compares a new process with the old one.
type readiness struct {
	upgrades     *Upgrades
	old, next    *Admin
	loading      map[string]bool // the clusters that the new process was told to load
	lacking      string          // the last result of compare
	lackingSince time.Time
	lastMissing  string
}

// await polls until the check finds nothing missing.
func (r *readiness) await(ctx context.Context, p *Process, check func(context.Context) (string, error)) error {
	ctx, cancel := p.whileRunning(ctx)
	defer cancel()
	for {
		missing, err := check(ctx)
		if err == nil && missing == "" {
			return nil
		}
		if err == nil {
			r.lastMissing = missing
		}
		if r.lacking != "" && time.Since(r.lackingSince) > rejectionPatience {
			reason := cmp.Or(phrase.Truncate(strings.TrimSpace(r.upgrades.Rejection()), 500, "..."), "Envoy's log has the cause")
			if hint := xds.BindHint(reason); hint != "" {
				reason += "; " + hint
			}
			return fmt.Errorf("the new Envoy rejects its configuration, and lacks %s: %s", r.lacking, reason)
		}
		switch err := wait.Sleep(ctx, readinessPoll); {
		case p.hasExited():
			return fmt.Errorf("the new Envoy exited while it was starting (%w); Envoy's log has the cause", p.err)
		case errors.Is(err, context.DeadlineExceeded):
			return fmt.Errorf("the new Envoy did not become ready in time; it was still waiting for %s", cmp.Or(r.lastMissing, "its admin interface"))
		case err != nil:
			return err
		}
	}
}

// missing describes something that the new process needs before it may listen, or returns "".
func (r *readiness) missing(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
	defer cancel()
	// Envoy requests its listeners after its clusters have their endpoints and the results of the first health checks.
	if n, err := r.next.SumCounters(ctx, `^listener_manager\.lds\.update_(success|rejected)$`); n == 0 {
		return "its clusters and listeners", err
	}
	// Rejections come first, because they also leave the other checks waiting. They come last, because one may be new.
	for _, check := range []func(context.Context) (string, error){r.rejected, r.warming, r.policies, r.onDemand, r.rejected} {
		if missing, err := check(ctx); missing != "" || err != nil {
			return missing, err
		}
	}
	return r.upgrades.Missing(), nil
}

// rejected returns a resource that only the old process has, if the new one has rejected anything. A resource that both
// reject, such as a listener whose port is taken, does not prevent the upgrade.
func (r *readiness) rejected(ctx context.Context) (string, error) {
	if n, err := r.next.SumCounters(ctx, `\.update_rejected$|^listener_manager\.listener_create_failure$`); n == 0 {
		return "", err
	}
	if missing, err := r.onDemand(ctx); missing != "" || err != nil {
		return missing, err
	}
	lacking, err := r.compare(ctx)
	if lacking != r.lacking {
		r.lacking, r.lackingSince = lacking, time.Now()
	}
	return lacking, err
}

// compare returns a resource that only the old process has.
func (r *readiness) compare(ctx context.Context) (string, error) {
	had, err1 := r.old.resourceNames(ctx)
	has, err2 := r.next.resourceNames(ctx)
	if err := errors.Join(err1, err2); err != nil {
		return "", err
	}
	for _, name := range slices.Sorted(maps.Keys(had)) {
		if !has[name] {
			return name, nil
		}
	}
	return "", nil
}

// warming returns a route configuration, secret or listener filter for which a listener waits.
func (r *readiness) warming(ctx context.Context) (string, error) {
	body, err := r.next.Get(ctx, "/init_dump")
	if err != nil {
		return "", err
	}
	var dump struct {
		Listeners []struct {
			Targets []string `json:"target_names"`
		} `json:"unready_targets_dumps"`
	}
	err = json.Unmarshal(body, &dump)
	for _, l := range dump.Listeners {
		for _, target := range l.Targets {
			if !strings.Contains(target, xds.StartupHold) {
				return target, err
			}
		}
	}
	return "", err
}

// policies returns a filter that has no configuration yet. Listeners do not wait for these filters, which deny all
// requests meanwhile.
func (r *readiness) policies(ctx context.Context) (string, error) {
	has, _, err := r.next.requestedVersions(ctx)
	if err != nil {
		return "", err
	}
	delete(has, xds.DialedNamesName)          // the agent sends this listener filter without a version
	had, _, _ := r.old.requestedVersions(ctx) // an old process that does not respond must not prevent its replacement
	for _, name := range slices.Sorted(maps.Keys(has)) {
		if version, known := had[name]; has[name] == "" && (!known || version != "") {
			return "the filter " + name, nil
		}
	}
	return "", nil
}

// onDemand loads the clusters that the old process has loaded on demand, and returns one that is not active yet.
func (r *readiness) onDemand(ctx context.Context) (string, error) {
	used, _ := r.old.versions(ctx, "dynamic_active_clusters", "cluster") // on error, calls load their clusters
	for name := range used {
		r.loading[name] = r.loading[name] || r.upgrades.Load(name)
	}
	active, err := r.next.versions(ctx, "dynamic_active_clusters", "cluster")
	for name := range used {
		if r.loading[name] && active[name] == "" {
			return "the cluster " + name, err
		}
	}
	return "", err
}

// resourceNames describes each resource that Envoy has accepted.
func (c *Admin) resourceNames(ctx context.Context) (map[string]bool, error) {
	names := map[string]bool{}
	add := func(kind string, versions map[string]string) {
		for name := range versions {
			if name != xds.StartupHold {
				names["the "+kind+" "+name] = true
			}
		}
	}
	active, warming, err1 := c.listeners(ctx) // every listener counts as warming until the workers have started
	clusters, err2 := c.versions(ctx, "dynamic_active_clusters", "cluster")
	routes, err3 := c.versions(ctx, "dynamic_route_configs", "route_config")
	filters, layers, err4 := c.versionTexts(ctx)
	var secrets struct{ Configs []struct{ Name string } }
	err5 := c.configDump(ctx, "dynamic_active_secrets", "name", &secrets)
	add("listener", active)
	add("listener", warming)
	add("cluster", clusters)
	add("route configuration", routes)
	add("filter", filters)
	add("runtime layer", layers)
	for _, s := range secrets.Configs {
		names["the secret "+s.Name] = true
	}
	return names, errors.Join(err1, err2, err3, err4, err5)
}
