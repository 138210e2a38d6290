package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/agent/internal/connections"
	"github.com/ztmesh/ztmesh/agent/internal/credentials"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
	"github.com/ztmesh/ztmesh/agent/internal/instanceca"
	"github.com/ztmesh/ztmesh/agent/internal/leases"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// secretServer serves secrets to Envoy over SDS. The secrets are the instance's certificates and the roots
// for verifying the control plane. Envoy gets the roots for verifying peers from the control plane, not from
// secretServer.
type secretServer struct {
	instance string
	fleet    *serve.Fleet
	// The credentials field serves the values that Envoy adds to requests for external services.
	credentials *credentials.Holder
	instanceCA  *instanceca.Manager // signs the certificates with which Envoy terminates the application's TLS
	leases      *leases.Holder      // ends the proxy's open streams
	// The applications field tells Envoy's health filters whether the applications are listening.
	applications *hostnet.Applications
}

func newSecretServer(instance string, values *credentials.Holder, log *slog.Logger, now func() time.Time) *secretServer {
	return &secretServer{instance: instance, credentials: values, fleet: serve.New(serve.Config{
		// Only this instance's proxy can open the socket.
		Authorize: func(context.Context) (string, error) { return instance, nil },
		Retain:    true,
		Server:    "ztagent/" + instance,
		Logger:    log,
		Now:       now,
	})}
}

// publish replaces the served certificates. Only changed secrets are sent to Envoy.
func (s *secretServer) publish(in *datadir.Instance) error {
	svidKey, err := in.SVID.Key.PEM()
	if err != nil {
		return err
	}
	nodeKey, err := in.Node.Key.PEM()
	if err != nil {
		return err
	}
	s.fleet.SetSecrets(s.instance, []*xds.Resource{
		xds.SVID(identity.EncodePEM(in.SVID.Chain), svidKey.Reveal()),
		xds.Node(identity.EncodePEM(in.Node.Chain), nodeKey.Reveal()),
		xds.ControlBundle(in.TrustDomain, identity.EncodePEM(in.Roots)),
	})
	return nil
}

// serve serves certificates on l until ctx is canceled. On the same socket, it receives Envoy's access log,
// holds leases and serves the resources of a hostnet.DialServer and of the supervisor, which may be nil.
func (s *secretServer) serve(ctx context.Context, l net.Listener, monitor *connections.Monitor, dials *hostnet.DialServer, supervisor *envoyproc.Supervisor) error {
	server := grpc.NewServer(grpc.Creds(peerCredentials()), grpc.ConnectionTimeout(10*time.Second), monitor.WatchConnections(),
		grpc.MaxRecvMsgSize(64<<20), // while the agent stalls, Envoy collects the entries of an access log in one message
		grpc.ChainStreamInterceptor(s.instanceCA.Intercept, s.credentials.Intercept))
	s.fleet.RegisterSecrets(server)
	monitor.Register(server)
	dials.Register(server)
	s.applications.Register(server)
	s.leases.Register(server)
	if supervisor != nil {
		supervisor.Register(server)
	}
	stop := context.AfterFunc(ctx, func() {
		s.fleet.Close()
		server.Stop()
	})
	defer stop()
	if err := server.Serve(l); err != nil && !errors.Is(err, grpc.ErrServerStopped) {
		return fmt.Errorf("serve secrets: %w", err)
	}
	return nil
}

// ownListener is a listener that accepts only the peers allowed by peerCredentials.
type ownListener struct{ net.Listener }

// Accept implements net.Listener.
func (l ownListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if admitted, _, err := peerCredentials().ServerHandshake(conn); err == nil {
			return admitted, nil
		}
	}
}
