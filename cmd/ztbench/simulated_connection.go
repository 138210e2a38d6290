package main

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/benchport"
	"github.com/ztmesh/ztmesh/xds"
)

// An adsStream is a delta ADS stream that has its own connection.
type adsStream interface {
	send(*discoveryv3.DeltaDiscoveryRequest) error
	// receive returns the next response as Envoy would get it, and the size in which the server sent it. If the agent
	// splits a response, only the first part has a size.
	receive() (m *discoveryv3.DeltaDiscoveryResponse, size int, err error)
	close()
}

// A dialer returns a connection that is already open.
type dialer func() (net.Conn, error)

func (p *proxy) openStream(ctx context.Context, begin chan struct{}, server string, creds *tls.Config) (adsStream, error) {
	raw, err := p.connect(ctx, begin, server, creds)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { raw.Close() })
	var taken atomic.Bool
	dial := func() (net.Conn, error) {
		if taken.Swap(true) {
			return nil, net.ErrClosed
		}
		return struct{ net.Conn }{raw}, nil // hides TLS from the HTTP/2 client
	}
	headers := map[string]string{}
	if creds == nil {
		headers[benchport.Header] = p.ID
	}
	if p.Kind == bare {
		return openEnvoyStream(ctx, server, dial, headers)
	}
	return openRelayStream(ctx, server, dial, headers, &p.decoder)
}

// The connect method opens a TCP connection and completes the TLS handshake under a single timeout, as
// Envoy does. The "begin" channel is a semaphore that limits how many proxies start a handshake at once, and
// the timeout starts only after a slot is acquired. Without this limit, thousands of simulated proxies would
// compete for the CPU, and the resulting delays would be blamed on the server.
func (p *proxy) connect(ctx context.Context, begin chan struct{}, server string, creds *tls.Config) (net.Conn, error) {
	select {
	case begin <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	begun := sync.OnceFunc(func() { <-begin })
	defer begun()
	ctx, cancel := context.WithTimeout(ctx, xds.ServerTimeout)
	defer cancel()
	var d net.Dialer
	if p.Kind != bare {
		d.LocalAddr = &net.TCPAddr{IP: net.ParseIP(p.Address)}
	}
	socket, err := d.DialContext(ctx, "tcp", server)
	if err != nil {
		return nil, err
	}
	raw := &observedConn{socket, begun, &p.traffic}
	if creds == nil {
		return raw, nil
	}
	conn := tls.Client(raw, creds)
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, errors.Join(err, raw.Close())
	}
	return conn, nil
}

// traffic describes what a proxy's connections have received.
type traffic struct {
	bytes   atomic.Int64
	silence atomic.Int64 // the duration of the longest read
}

// observedConn records its traffic. It calls onRead before each read, and therefore when the client has
// sent its TLS ClientHello.
type observedConn struct {
	net.Conn
	onRead func()
	*traffic
}

func (c *observedConn) Read(b []byte) (int, error) {
	c.onRead()
	began := time.Now()
	n, err := c.Conn.Read(b)
	if took := int64(time.Since(began)); took > c.silence.Load() { // a connection has only one reader
		c.silence.Store(took)
	}
	c.bytes.Add(int64(n))
	return n, err
}

// keepaliveInterval is the interval between keepalive pings. The value matches the interval that the Envoy
// bootstrap configuration uses for a large fleet.
const keepaliveInterval = 10 * time.Second

// envoyStream is the stream of an Envoy that connects to a server itself.
type envoyStream struct {
	conn   *grpc.ClientConn
	stream discoveryv3.AggregatedDiscoveryService_DeltaAggregatedResourcesClient
}

func openEnvoyStream(ctx context.Context, server string, dial dialer, headers map[string]string) (adsStream, error) {
	conn, err := grpc.NewClient("passthrough:///"+server, grpc.WithTransportCredentials(insecure.NewCredentials()), // the underlying connection already provides TLS
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return dial() }),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveInterval, Timeout: keepaliveInterval, PermitWithoutStream: true}),
		grpc.WithReadBufferSize(4<<10), grpc.WithWriteBufferSize(4<<10), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessage)))
	if err != nil {
		return nil, err
	}
	stream, err := discoveryv3.NewAggregatedDiscoveryServiceClient(conn).DeltaAggregatedResources(metadata.NewOutgoingContext(ctx, metadata.New(headers)))
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return &envoyStream{conn, stream}, nil
}

func (s *envoyStream) send(r *discoveryv3.DeltaDiscoveryRequest) error {
	err := s.stream.Send(r)
	if err != nil {
		if _, why := s.stream.Recv(); why != nil { // gRPC reports why a stream was closed only through Recv
			return why
		}
	}
	return err
}

func (s *envoyStream) receive() (*discoveryv3.DeltaDiscoveryResponse, int, error) {
	m, err := s.stream.Recv()
	return m, proto.Size(m), err
}

func (s *envoyStream) close() { s.conn.Close() }
