package cluster

import (
	"context"
	"net"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// stopping is a peer service whose server is shutting down.
type stopping struct {
	ztv1.UnimplementedPeerServiceServer
}

func (stopping) ListDenials(context.Context, *ztv1.ListDenialsRequest) (*ztv1.ListDenialsResponse, error) {
	return nil, status.Error(codes.Unavailable, "stopping")
}

// TestAskAllDuringAnUpgrade checks that AskAll distinguishes servers that are too old to support an RPC from
// servers that do not respond.
func TestAskAllDuringAnUpgrade(t *testing.T) {
	c := New(Config{})
	serve := func(id string, service ztv1.PeerServiceServer) {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		s := grpc.NewServer()
		ztv1.RegisterPeerServiceServer(s, service)
		go s.Serve(l) // returns when the test ends
		t.Cleanup(s.Stop)
		address := l.Addr().String()
		conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		c.conns[address], c.peers[id] = conn, &peer{address: address}
	}
	serve("old", ztv1.UnimplementedPeerServiceServer{})
	serve("away", stopping{})
	_, unreachable, outdated := AskAll(t.Context(), c, func(ctx context.Context, p ztv1.PeerServiceClient) (*ztv1.ListDenialsResponse, error) {
		return p.ListDenials(ctx, &ztv1.ListDenialsRequest{})
	})
	if !slices.Equal(outdated, []string{"old"}) || !slices.Equal(unreachable, []string{"away"}) {
		t.Errorf("outdated %v, unreachable %v", outdated, unreachable)
	}
}
