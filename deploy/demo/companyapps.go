package main

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/zttest"
)

// behavior describes how an application of the company responds.
type behavior struct {
	name    string
	host    int // the last byte of the application's address in the spec, or 0 for the external service
	grpc    bool
	latency time.Duration // the median
	fails   float64       // the share of requests that get a server error
}

var companyApps = []behavior{
	{name: "orders", host: 32, latency: 18 * time.Millisecond, fails: 0.004},
	{name: "payments", host: 33, latency: 85 * time.Millisecond, fails: 0.01},
	{name: "catalog", host: 34, grpc: true, latency: 4 * time.Millisecond},
	{name: "cart", host: 36, latency: 7 * time.Millisecond},
	{name: "fraud", host: 37, grpc: true, latency: 30 * time.Millisecond, fails: 0.005},
	{name: "shipping", host: 38, latency: 45 * time.Millisecond, fails: 0.06},
	{name: "warehouse", host: 39, latency: 12 * time.Millisecond},
	{name: "card-network", latency: 210 * time.Millisecond, fails: 0.02},
}

// ledgerHost is the last byte of the ledger's address in the spec.
const ledgerHost = 35

// startCompanyApps replaces the applications of the scripted steps, which respond immediately and never fail.
func (d *demo) startCompanyApps() error {
	d.stopApps()
	ledger, err := zttest.NewTCPApp(fmt.Sprintf("%s:%d", d.block.At(ledgerHost), ledgerPort))
	if err != nil {
		return err
	}
	d.apps = append(d.apps, ledger.Close)
	for _, b := range companyApps {
		address := d.block.At(b.host) + ":8080"
		switch {
		case b.host == 0: // an external service needs a host name, and only localhost resolves without DNS
			address = localhost + ":0"
		case b.grpc:
			address = d.block.At(b.host) + ":9000"
		}
		l, err := net.Listen("tcp", address)
		if err != nil {
			return err
		}
		if b.host == 0 {
			_, d.externalPort, _ = net.SplitHostPort(l.Addr().String())
		}
		if b.grpc {
			s := grpc.NewServer(grpc.UnknownServiceHandler(b.serveGRPC))
			go s.Serve(l)
			d.apps = append(d.apps, s.Stop)
		} else {
			s := &http.Server{Handler: b, ReadHeaderTimeout: callTimeout}
			go s.Serve(l)
			d.apps = append(d.apps, func() { s.Close() })
		}
	}
	return nil
}

// work waits for a log-normally distributed time, and reports whether the request succeeds.
func (b behavior) work(ctx context.Context) bool {
	wait.Sleep(ctx, time.Duration(float64(b.latency)*math.Exp(0.6*rand.NormFloat64())))
	return rand.Float64() >= b.fails
}

func (b behavior) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain")
	if !b.work(r.Context()) {
		w.WriteHeader(http.StatusInternalServerError)
	}
	fmt.Fprintf(w, "%s: %s %s\n", b.name, r.Method, r.RequestURI)
}

// serveGRPC responds to every method with an empty message.
func (b behavior) serveGRPC(_ any, stream grpc.ServerStream) error {
	if !b.work(stream.Context()) {
		return status.Error(codes.Internal, b.name+" failed")
	}
	return stream.SendMsg(&emptypb.Empty{})
}
