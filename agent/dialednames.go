package agent

import (
	"context"
	"log/slog"
	"slices"
	"strconv"
	"sync"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	extensionv3 "github.com/envoyproxy/go-control-plane/envoy/service/extension/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// dialedNames serves the resource xds.DialedNamesName to Envoy, and tracks which version Envoy has.
type dialedNames struct {
	log     *slog.Logger
	changed *broadcast.Signal // signaled when any of the following fields changes

	mu      sync.Mutex
	hosts   []xds.DialedName
	latest  uint64                  // the version of hosts
	streams map[namesStream]*uint64 // the last version to which Envoy has responded on each open stream
}

type namesStream = extensionv3.ExtensionConfigDiscoveryService_DeltaExtensionConfigsServer

func newDialedNames(log *slog.Logger) *dialedNames {
	return &dialedNames{log: log, changed: broadcast.New(), latest: 1, streams: map[namesStream]*uint64{}}
}

// edit calls f with the lock held, and then wakes the streams and the callers of await.
func (d *dialedNames) edit(f func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f()
	d.changed.Send()
}

// set replaces the resource's content.
func (d *dialedNames) set(hosts []xds.DialedName) {
	d.edit(func() {
		if !slices.Equal(hosts, d.hosts) {
			d.hosts = hosts
			d.latest++
		}
	})
}

func (d *dialedNames) version() uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.latest
}

// await waits until Envoy has the current content, but no longer than externalWait. It returns at once if Envoy does
// not request the resource.
func (d *dialedNames) await(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, externalWait)
	defer cancel()
	for version := d.version(); ; {
		if changed := d.changed.Next(); d.delivered(version) || wait.For(ctx, changed) != nil {
			return
		}
	}
}

func (d *dialedNames) delivered(version uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, acknowledged := range d.streams {
		if *acknowledged < version {
			return false
		}
	}
	return true
}

// serve sends the resource, and sends it again whenever it changes. It waits for Envoy's response to each version, so
// that a burst of changes costs Envoy few updates.
func (d *dialedNames) serve(stream namesStream) error {
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	if requested := req.GetResourceNamesSubscribe(); !slices.Equal(requested, []string{xds.DialedNamesName}) {
		return status.Errorf(codes.InvalidArgument, "the agent does not serve the resources %q; upgrade the agent", requested)
	}
	acknowledged := new(uint64)
	d.edit(func() { d.streams[stream] = acknowledged })
	defer d.edit(func() { delete(d.streams, stream) })
	for {
		changed := d.changed.Next()
		d.mu.Lock()
		hosts, version := d.hosts, d.latest
		d.mu.Unlock()
		if version != *acknowledged {
			if err := d.send(stream, hosts, strconv.FormatUint(version, 10)); err != nil {
				return err
			}
			d.edit(func() { *acknowledged = version })
		} else if err := wait.For(stream.Context(), changed); err != nil {
			return err
		}
	}
}

// send sends one version and waits for Envoy's response.
func (d *dialedNames) send(stream namesStream, hosts []xds.DialedName, nonce string) error {
	r := xds.DialedNames(hosts)
	err := stream.Send(&discoveryv3.DeltaDiscoveryResponse{
		TypeUrl: r.Type, Nonce: nonce, Resources: []*discoveryv3.Resource{{Name: xds.DialedNamesName, Version: r.Version, Resource: r.Any()}},
	})
	for err == nil {
		var req *discoveryv3.DeltaDiscoveryRequest
		if req, err = stream.Recv(); req.GetResponseNonce() != nonce {
			continue
		}
		if detail := req.GetErrorDetail(); detail != nil {
			d.log.Error("Envoy rejected the addresses of external services", "error", detail.GetMessage())
		}
		return nil
	}
	return err
}
