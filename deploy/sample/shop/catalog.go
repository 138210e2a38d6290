package main

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Every request and response of the catalog is a StringValue, so the service needs no generated code.
const (
	getPrice      = "/shop.Catalog/GetPrice"
	watchProducts = "/shop.Catalog/WatchProducts"
)

type product struct{ price, cost string }

var products = map[string]product{"1": {"4.50", "2.10"}, "2": {"12.00", "7.35"}, "3": {"0.99", "0.40"}}

// serveCatalog serves on port 9090 until stopping is done, and then shuts down gracefully.
//
// A gRPC client keeps its connection until the server sends GOAWAY, and its next connection can reach the same pod.
// Because GracefulStop also closes the listener, a second server takes over the socket. That server keeps asking its
// clients to reconnect until they have all moved to another pod.
func serveCatalog(stopping context.Context) error {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{Port: 9090})
	if err != nil {
		return err
	}
	spare, err := duplicate(listener)
	if err != nil {
		return err
	}
	var requests traffic
	regular := newCatalog(stopping, &requests)
	draining := newCatalog(stopping, &requests, grpc.KeepaliveParams(keepalive.ServerParameters{MaxConnectionAge: reconnectAfter}))
	failed := make(chan error, 2)
	go func() { failed <- regular.Serve(listener) }()
	select {
	case err := <-failed:
		return err
	case <-stopping.Done():
	}
	go func() { failed <- draining.Serve(spare) }()
	regular.GracefulStop()
	requests.drain()
	draining.GracefulStop()
	return errors.Join(<-failed, <-failed)
}

// duplicate returns a second listener for the same socket, which stays open until both listeners are closed.
func duplicate(listener *net.TCPListener) (net.Listener, error) {
	socket, err := listener.File()
	if err != nil {
		return nil, err
	}
	defer socket.Close()
	return net.FileListener(socket)
}

// newCatalog returns a server whose streams end when stopping is done.
func newCatalog(stopping context.Context, requests *traffic, options ...grpc.ServerOption) *grpc.Server {
	server := grpc.NewServer(options...)
	healthv1.RegisterHealthServer(server, health.NewServer())
	server.RegisterService(&grpc.ServiceDesc{
		ServiceName: "shop.Catalog",
		Methods: []grpc.MethodDesc{
			lookup("GetPrice", requests, func(p product) string { return p.price }),
			lookup("GetCost", requests, func(p product) string { return p.cost }), // no service calls this method
		},
		Streams: []grpc.StreamDesc{{StreamName: "WatchProducts", ServerStreams: true, Handler: func(_ any, stream grpc.ServerStream) error {
			requests.record()
			if err := stream.SendMsg(wrapperspb.String(strings.Join(slices.Sorted(maps.Keys(products)), " "))); err != nil {
				return err
			}
			select {
			case <-stopping.Done():
			case <-stream.Context().Done():
			}
			return nil
		}}},
	}, nil)
	return server
}

// lookup returns a gRPC method that responds with one field of a product.
func lookup(name string, requests *traffic, field func(product) string) grpc.MethodDesc {
	return grpc.MethodDesc{MethodName: name, Handler: func(_ any, _ context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
		requests.record()
		var id wrapperspb.StringValue
		if err := decode(&id); err != nil {
			return nil, err
		}
		p, ok := products[id.Value]
		if !ok {
			return nil, status.Errorf(codes.NotFound, "product %q does not exist", id.Value)
		}
		return wrapperspb.String(field(p)), nil
	}}
}

func connectCatalog() (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+catalogAddress, grpc.WithTransportCredentials(insecure.NewCredentials()))
}

// ask calls a method of the catalog and returns a function that receives the next response.
func ask(ctx context.Context, catalog *grpc.ClientConn, method, request string) (next func() (string, error), err error) {
	stream, err := catalog.NewStream(ctx, &grpc.StreamDesc{ServerStreams: method == watchProducts}, method)
	if err != nil {
		return nil, err
	}
	// RecvMsg reports the status of a stream that has failed.
	_ = stream.SendMsg(wrapperspb.String(request))
	_ = stream.CloseSend()
	return func() (string, error) {
		var response wrapperspb.StringValue
		err := stream.RecvMsg(&response)
		return response.Value, err
	}, nil
}

// askOnce returns the first response of a method of the catalog. It does not retry.
func askOnce(ctx context.Context, catalog *grpc.ClientConn, method, request string) (string, error) {
	next, err := ask(ctx, catalog, method, request)
	if err != nil {
		return "", err
	}
	return next()
}
