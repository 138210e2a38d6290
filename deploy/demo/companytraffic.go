package main

import (
	"context"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// A flow is a kind of call that the company's workloads keep sending.
type flow struct {
	rate float64 // the average number of calls per second
	send func(context.Context)
}

// The last bytes of the addresses of two callers outside the mesh. An Exception admits only the scanner.
const scannerHost, strangerHost = 60, 61

// flows returns the company's traffic. The rates are low, so that the demo can run for hours on a laptop.
func (d *demo) flows() []flow {
	return []flow{
		{3, d.httpFlow("shop/web", "GET", "orders.shop.mesh", "/orders/ID")},
		{1, d.httpFlow("shop/web", "POST", "orders.shop.mesh", "/orders")},
		{2, d.httpFlow("shop/web", "GET", "cart.shop.mesh", "/carts/ID")},
		{1, d.httpFlow("shop/web", "PUT", "cart.shop.mesh", "/carts/ID")},
		{0.5, d.httpFlow("shop/web", "GET", "payments.bank.mesh", "/payments/ID")},
		{5, d.grpcFlow("shop/web", "catalog.shop.mesh", "/shop.Catalog/Search")},
		{2, d.grpcFlow("shop/cart", "catalog.shop.mesh", "/shop.Catalog/GetProduct")},
		{0.7, d.httpFlow("shop/cart", "GET", "shipping.logistics.mesh", "/rates")},
		{1, d.httpFlow("shop/orders", "POST", "payments.bank.mesh", "/payments")},
		{1, d.httpFlow("shop/orders", "POST", "shipping.logistics.mesh", "/shipments")},
		{1, d.grpcFlow("bank/payments", "fraud.bank.mesh", "/bank.Fraud/Score")},
		{0.8, d.httpFlow("bank/payments", "POST", "localhost:"+d.externalPort, "/v1/charges")},
		{0.5, func(ctx context.Context) { d.tcp("bank/payments", "", "").send(ctx) }},
		{1, d.httpFlow("logistics/shipping", "POST", "warehouse.logistics.mesh", "/picks")},
		{0.2, d.httpFlow("logistics/reports", "GET", "warehouse.logistics.mesh", "/stock")},
		{0.5, d.plaintextFlow(scannerHost, "logistics/warehouse", "POST", "/scans/ID")},

		// The service's proxy denies these calls.
		{0.1, d.httpFlow("shop/web", "DELETE", "orders.shop.mesh", "/orders/ID")},
		{0.05, d.grpcFlow("shop/cart", "catalog.shop.mesh", "/shop.Catalog/SetPrice")},
		{0.03, d.plaintextFlow(strangerHost, "logistics/shipping", "GET", "/metrics")},
		// The caller's own proxy denies these calls.
		{0.2, d.httpFlow("logistics/reports", "GET", "orders.shop.mesh", "/orders/export")},
		{0.05, d.httpFlow("shop/cart", "POST", "payments.bank.mesh", "/payments")},
	}
}

// sendFlows sends the flows' calls until ctx is done. Each flow starts with a call, so that even rare
// denials are visible from the start.
func (d *demo) sendFlows(ctx context.Context, flows []flow) {
	var wg sync.WaitGroup
	for _, f := range flows {
		wg.Go(func() {
			for active := true; active; {
				wg.Go(func() {
					ctx, cancel := context.WithTimeout(ctx, callTimeout)
					defer cancel()
					f.send(ctx)
				})
				// Demand rises and falls every few minutes, so that the charts are not flat.
				demand := 1 + 0.35*math.Sin(time.Since(d.began).Minutes()*1.5)
				active = wait.Sleep(ctx, time.Duration((0.5+rand.Float64())/(f.rate*demand)*float64(time.Second))) == nil
			}
		})
	}
	wg.Wait()
}

// httpFlow returns a function that sends a request through the caller's proxy.
func (d *demo) httpFlow(caller, method, host, path string) func(context.Context) {
	return requester(&net.Dialer{}, method, d.proxy(caller).egressAddress(xds.EgressPort), host, path)
}

// plaintextFlow returns a function that sends a request from an address outside the mesh to a service's proxy.
func (d *demo) plaintextFlow(from int, service, method, path string) func(context.Context) {
	namespace, name, _ := strings.Cut(service, "/")
	dialer := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(d.block.At(from))}}
	return requester(dialer, method, d.proxy(service).address+":8443", name+"."+namespace+".mesh", path)
}

// requester returns a function that sends a request and ignores the result. A random number replaces "ID" in the path.
func requester(dialer *net.Dialer, method, address, host, path string) func(context.Context) {
	client := &http.Client{Transport: &http.Transport{DialContext: dialer.DialContext}}
	return func(ctx context.Context) {
		id := strconv.Itoa(1000 + rand.IntN(50))
		req, err := http.NewRequestWithContext(ctx, method, "http://"+address+strings.ReplaceAll(path, "ID", id), nil)
		if err != nil {
			panic(err) // a bug in the list of flows
		}
		req.Host = host
		if resp, err := client.Do(req); err == nil {
			io.Copy(io.Discard, resp.Body)
			resp.Body.Close()
		}
	}
}

// grpcFlow returns a function that calls a gRPC method through the caller's proxy.
func (d *demo) grpcFlow(caller, host, method string) func(context.Context) {
	conn, err := dialGRPC(d.proxy(caller).egressAddress(xds.EgressPort), host)
	if err != nil {
		panic(err) // a bug in the list of flows
	}
	d.apps = append(d.apps, func() { conn.Close() })
	return func(ctx context.Context) { conn.Invoke(ctx, method, &emptypb.Empty{}, &emptypb.Empty{}) }
}
