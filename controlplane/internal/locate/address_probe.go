package locate

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/net/reach"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A greeting is a GetReport call with these headers. Servers of earlier releases ignore the headers, but they
// still respond and can therefore be found.
const (
	// addressHeader holds the advertised cluster address of the server that sends the request or the response.
	addressHeader = "zt-cluster-address-bin"
	// membersHeader lists the addresses at which the responding server expects the other members.
	membersHeader = "zt-cluster-members-bin"
	// complaintHeader explains why the responding server cannot reach the caller at its advertised address.
	complaintHeader = "zt-cluster-complaint-bin"
)

const (
	// callbackTimeout limits the call that verifies the address in a greeting.
	callbackTimeout = 3 * time.Second
	// greetingTimeout limits a greeting, which includes the callback.
	greetingTimeout = 2 * callbackTimeout
)

// A Dialer opens a TLS connection.
type Dialer func(ctx context.Context, config *tls.Config, address string) (net.Conn, error)

// ServerOf returns the ID in the server certificate that the other end of a connection presented. The caller
// must have verified the certificate.
func ServerOf(cs tls.ConnectionState, trustDomain string) (string, error) {
	uri, err := identity.URI(cs.PeerCertificates[0])
	if err != nil {
		return "", err
	}
	principal, err := identity.ParseControlID(uri, trustDomain)
	return principal.Name, err
}

// serverOf is like ServerOf, but for the other end of a gRPC call.
func (l *Locator) serverOf(p *peer.Peer) (string, error) {
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return "", errors.New("the connection does not use TLS")
	}
	return ServerOf(info.State, l.cfg.TrustDomain)
}

// Dial implements store.Locator.
func (l *Locator) Dial(ctx context.Context, id, address string) (net.Conn, error) {
	config := l.cfg.RaftTLS.Clone()
	config.VerifyConnection = func(cs tls.ConnectionState) error {
		if err := l.cfg.RaftTLS.VerifyConnection(cs); err != nil {
			return err
		}
		server, err := ServerOf(cs, l.cfg.TrustDomain)
		if err == nil && server != id {
			err = otherServer(address, server)
		}
		return err
	}
	return l.cfg.Dial(ctx, config, address)
}

func otherServer(address, server string) error {
	return fmt.Errorf("%s: this address belongs to server %s", address, server)
}

// call calls GetReport on a new connection, records the outcome, and returns it with the response's headers.
func (l *Locator) call(ctx context.Context, address string, timeout time.Duration) (o outcome, header metadata.MD) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var p peer.Peer
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(credentials.NewTLS(l.cfg.GreetingTLS)))
	if err == nil {
		defer conn.Close()
		_, err = ztv1.NewPeerServiceClient(conn).GetReport(ctx, &ztv1.GetReportRequest{}, grpc.Peer(&p), grpc.Header(&header))
	}
	if err == nil {
		o.server, err = l.serverOf(&p)
	}
	if err != nil {
		o, header = outcome{err: reach.ExplainPeer(address, err)}, nil
	}
	l.record(address, first(header.Get(addressHeader)), o)
	return o, header
}

// problem returns nil if the outcome of a call to the address shows that the member with the given ID is there.
func (o outcome) problem(id, address string) error {
	if o.err == nil && o.server != id {
		return otherServer(address, o.server)
	}
	return o.err
}

// greet sends a greeting to an address and returns the addresses in the response.
func (l *Locator) greet(ctx context.Context, address string) []string {
	o, header := l.call(metadata.AppendToOutgoingContext(ctx, addressHeader, l.cfg.Address), address, greetingTimeout)
	if o.err != nil || o.server == l.cfg.Self {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.heard[o.server], l.complaints[o.server] = l.cfg.Now(), first(header.Get(complaintHeader))
	return slices.Concat(header.Get(addressHeader), header.Get(membersHeader))
}

// Intercept is a gRPC interceptor that responds to greetings. It must receive only calls from members.
func (l *Locator) Intercept(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if info.FullMethod == ztv1.PeerService_GetReport_FullMethodName {
		header := metadata.Pairs(addressHeader, l.cfg.Address)
		if address := first(metadata.ValueFromIncomingContext(ctx, addressHeader)); address != "" {
			if err := l.callBack(ctx, address); err != nil {
				header.Set(complaintHeader, err.Error())
			}
			header.Set(membersHeader, slices.Collect(maps.Values(l.expected()))...)
		}
		if err := grpc.SetHeader(ctx, header); err != nil {
			return nil, err
		}
	}
	return handler(ctx, req)
}

// callBack verifies that the sender of a greeting is reachable at the address that it advertises.
func (l *Locator) callBack(ctx context.Context, address string) error {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return errors.New("the request has no connection information")
	}
	caller, err := l.serverOf(p)
	if err != nil {
		return err
	}
	l.mu.Lock()
	l.heard[caller] = l.cfg.Now()
	l.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, callbackTimeout)
	defer cancel()
	o, _ := l.call(ctx, address, callbackTimeout)
	if err := o.problem(caller, address); err != nil {
		return err
	}
	if l.OnGreeting != nil {
		l.OnGreeting(ctx, address)
	}
	return nil
}

func first(values []string) string {
	if len(values) == 0 {
		return ""
	}
	return values[0]
}
