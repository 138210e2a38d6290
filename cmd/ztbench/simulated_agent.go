package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"sync"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// relayPingAfter is how long an agent's relay lets a connection be silent. These pings are most of an idle server's work.
	relayPingAfter = 2 * time.Second
	// relayPingTimeout is how long a real relay waits for the answer before it disconnects. A simulated one waits much longer,
	// because the simulator itself can be slow to read, and reports the delay instead.
	relayPingTimeout = time.Second
	// prefixSize is the size of the compression flag and the length that precede a gRPC message.
	prefixSize = 5
)

// relayStream is the stream of an agent. Like package relay, it uses the standard HTTP/2 client, whose flow control and
// pings differ from those of gRPC.
type relayStream struct {
	requests *io.PipeWriter
	response func() (*http.Response, error) // waits for the headers
	decoder  *xdswire.Decoder
	decoded  []*discoveryv3.DeltaDiscoveryResponse // the rest of the server's last response
}

func openRelayStream(ctx context.Context, server string, dial dialer, headers map[string]string, decoder *xdswire.Decoder) (adsStream, error) {
	body, requests := io.Pipe()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+server+discoveryv3.AggregatedDiscoveryService_DeltaAggregatedResources_FullMethodName, body)
	if err != nil {
		return nil, err
	}
	req.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
	req.Header[http.CanonicalHeaderKey(xdswire.Header)] = xdswire.Offer()
	for name, value := range headers {
		req.Header.Set(name, value)
	}
	transport := &http.Transport{
		Protocols: &http.Protocols{}, DisableCompression: true,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return dial() },
		HTTP2:       &http.HTTP2Config{SendPingTimeout: relayPingAfter, PingTimeout: defaultTimeout},
	}
	transport.Protocols.SetUnencryptedHTTP2(true)
	s := &relayStream{requests: requests, decoder: decoder}
	s.response = sync.OnceValues(func() (*http.Response, error) { return transport.RoundTrip(req) }) //nolint:bodyclose // ctx closes the connection
	go s.response()                                                                                  //nolint:errcheck // receive gets the result
	return s, nil
}

func (s *relayStream) send(r *discoveryv3.DeltaDiscoveryRequest) error {
	if send, _ := s.decoder.Request(r); !send {
		return nil
	}
	message, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, prefixSize, 128), r)
	if err != nil {
		return err
	}
	binary.BigEndian.PutUint32(message[1:], uint32(len(message)-prefixSize))
	_, _ = s.requests.Write(message) // fails only if the stream has ended, for which receive returns the reason
	return nil
}

func (s *relayStream) receive() (m *discoveryv3.DeltaDiscoveryResponse, size int, err error) {
	if len(s.decoded) == 0 {
		if m, size, err = s.read(); err != nil {
			return nil, 0, err
		}
		if s.decoded, _, err = s.decoder.Decode(m); err != nil {
			return nil, 0, fmt.Errorf("restore a response: %w", err)
		}
	}
	m, s.decoded[0] = s.decoded[0], nil
	s.decoded = s.decoded[1:]
	return m, size, nil
}

// read returns the next response as the server sent it, and its size.
func (s *relayStream) read() (*discoveryv3.DeltaDiscoveryResponse, int, error) {
	resp, err := s.response() //nolint:bodyclose // see openRelayStream
	if err != nil {
		return nil, 0, status.Error(codes.Unavailable, err.Error())
	}
	message := make([]byte, prefixSize)
	if _, err = io.ReadFull(resp.Body, message); err == nil {
		message = make([]byte, min(binary.BigEndian.Uint32(message[1:]), maxMessage))
		_, err = io.ReadFull(resp.Body, message)
	}
	if err != nil {
		return nil, 0, statusOf(resp, err)
	}
	m := &discoveryv3.DeltaDiscoveryResponse{}
	return m, len(message), proto.Unmarshal(message, m)
}

// statusOf returns the gRPC status of a response whose body has ended with err.
func statusOf(resp *http.Response, err error) error {
	get := func(name string) string { return cmp.Or(resp.Trailer.Get(name), resp.Header.Get(name)) }
	if code, _ := strconv.Atoi(get("Grpc-Status")); errors.Is(err, io.EOF) && code != 0 {
		return status.Error(codes.Code(code), get("Grpc-Message"))
	}
	return status.Error(codes.Unavailable, err.Error())
}

func (s *relayStream) close() { s.requests.Close() }

// keepConfirming holds the agent's second connection, on which the server asks for Envoy's active configuration,
// until ctx is done.
func (p *proxy) keepConfirming(ctx context.Context, server string, creds *tls.Config) {
	agent := &nodeclient.Client{From: p.Address, TLS: creds}
	backoff := wait.Backoff{First: 250 * time.Millisecond, Max: 5 * time.Second, Jitter: 0.5}
	for {
		_ = agent.Connect(ctx, server, p.confirm) // a lasting failure leaves the proxy or a receipt incomplete
		if wait.Sleep(ctx, backoff.Next()) != nil {
			return
		}
	}
}

func (p *proxy) confirm(ctx context.Context, conn grpc.ClientConnInterface) error {
	stream, err := ztv1.NewNodeServiceClient(conn).Confirm(ctx)
	for err == nil {
		var query *ztv1.ConfirmResponse
		if query, err = stream.Recv(); err == nil {
			err = stream.Send(p.activeConfiguration(query.Ask))
		}
	}
	return err
}

// activeConfiguration returns the response to a query.
func (p *proxy) activeConfiguration(ask uint64) *ztv1.ConfirmRequest {
	p.state.Lock()
	defer p.state.Unlock()
	digests := map[string]string{}
	for _, t := range []resourceType{listenerType, clusterType} {
		if p.digests[t] == "" {
			p.digests[t] = xds.DigestSorted(p.sortedVersions(t))
		}
		digests[typeURLs[t]] = p.digests[t]
	}
	p.confirmed = true
	p.noteComplete()
	return &ztv1.ConfirmRequest{Ask: ask, Digests: digests, Routes: p.versions(routeType), Extensions: p.versions(extensionType), Layers: p.versions(runtimeType)}
}
