//go:build system

package counts_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/xds"
)

const message = "0123456789"

// A flow repeats one kind of call. A call can have an unexpected result, for example if its callee crashes. Such a call
// may or may not be counted.
type flow struct {
	call func(context.Context) error // returns nil for the expected result
	adds counts                      // the effect of a call that has the expected result

	calls          *zttest.Calls // nil while the load is stopped
	passed, failed int           // before the latest start
}

func (f *flow) count() (passed, failed int) {
	if f.calls != nil {
		passed, failed = f.calls.Count()
	}
	return f.passed + passed, f.failed + failed
}

// load is the load generator.
type load struct {
	mesh  *mesh
	flows []*flow
}

func newLoad(m *mesh) *load {
	l := &load{mesh: m}
	for _, namespace := range namespaces {
		l.addFlows(namespace)
	}
	m.T.Cleanup(l.stop)
	return l
}

func (l *load) addFlows(namespace string) {
	m := l.mesh
	egress, web, orders := m.web[namespace].egress, namespace+"/web", namespace+"/orders"
	add := func(adds counts, call func(context.Context) error) {
		l.flows = append(l.flows, &flow{call: call, adds: adds})
	}
	request := func(port, grant, outcome, code, grpcStatus string) counts {
		return counts{{requests, web, orders, port, grant, outcome, code, grpcStatus}: 1}
	}

	client := &http.Client{Transport: &http.Transport{}}
	m.T.Cleanup(client.CloseIdleConnections)
	add(request("http", namespace+"/read", "success", "200", ""), func(ctx context.Context) error {
		return fleet.Get(ctx, client, egress, "http.orders."+namespace+".mesh", "/")
	})
	add(counts{{requests, web, "unknown", "", "", "denied", "403", ""}: 1}, func(ctx context.Context) error {
		return fleet.WantDenied(fleet.Get(ctx, client, egress, "nowhere."+namespace+".mesh", "/"))
	})

	conn, err := grpc.NewClient("passthrough:///"+net.JoinHostPort(egress, strconv.Itoa(xds.EgressPort)),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithAuthority("grpc.orders."+namespace+".mesh"))
	m.Check(err)
	m.T.Cleanup(func() { conn.Close() })
	invoke := func(method, service string, want codes.Code) func(context.Context) error {
		return func(ctx context.Context) error {
			err := conn.Invoke(ctx, "/grpc.health.v1.Health/"+method, &healthv1.HealthCheckRequest{Service: service}, &healthv1.HealthCheckResponse{})
			if status.Code(err) != want {
				return fmt.Errorf("got %v, want %v", status.Convert(err), want)
			}
			return nil
		}
	}
	add(request("grpc", namespace+"/check", "success", "200", "0"), invoke("Check", "", codes.OK))
	add(request("grpc", namespace+"/check", "client_error", "200", "5"), invoke("Check", "missing", codes.NotFound))
	add(request("grpc", "", "denied", "200", "7"), invoke("List", "", codes.PermissionDenied))

	tcp := func(metric, kind string) key { return key{metric, web, orders, "db", namespace + "/db", kind, "", ""} }
	size := int64(len(message))
	add(counts{tcp(connections, "success"): 1, tcp(bytes, "request"): size, tcp(bytes, "response"): size}, func(ctx context.Context) error {
		if echoed, err := exchange(ctx, egress+":7000"); echoed != message {
			return errors.Join(err, fmt.Errorf("the response is %q", echoed))
		}
		return nil
	})
	plaintext := m.orders[namespace][0].address + ":7443" // this instance never stops
	add(counts{{connections, "plaintext", orders, "db", "", "denied", "", ""}: 1}, func(ctx context.Context) error {
		echoed, err := exchange(ctx, plaintext)
		if echoed == message {
			return errors.New("the plaintext connection was allowed")
		}
		return err
	})
}

// exchange sends the message over a new connection, and returns a response of up to the same length. The peer may close
// the connection instead of responding.
func exchange(ctx context.Context, address string) (string, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if _, err := io.WriteString(conn, message); err != nil {
		return "", err
	}
	response, _ := io.ReadAll(io.LimitReader(conn, int64(len(message))))
	return string(response), ctx.Err()
}

func (l *load) start() {
	for _, f := range l.flows {
		f.calls = zttest.StartCalls(l.mesh.T.Context(), 1, time.Second, f.call)
	}
}

func (l *load) stop() {
	for _, f := range l.flows {
		if f.calls == nil {
			continue
		}
		if _, err := f.calls.Stop(); err != nil {
			l.mesh.T.Logf("%v: %v", f.adds, err)
		}
		f.passed, f.failed = f.count()
		f.calls = nil
	}
}

// advance waits until every flow has completed two more calls with the expected result. The calls that were in
// progress have then ended too.
func (l *load) advance() {
	l.mesh.T.Helper()
	least := l.sum(func(passed, _ int) int { return passed + 2 })
	l.mesh.Until("more calls", func(context.Context) error { return l.sent().atLeast(least) })
}

// sum returns the effect of a number of calls in each flow, which the given function derives from the flow's results.
func (l *load) sum(calls func(passed, failed int) int) counts {
	sum := counts{}
	for _, f := range l.flows {
		n := calls(f.count())
		for k, v := range f.adds {
			sum[k] += v * int64(n)
		}
	}
	return sum
}

// sent returns the effect of the calls that had the expected result.
func (l *load) sent() counts { return l.sum(func(passed, _ int) int { return passed }) }

// surprises returns the number of calls that had an unexpected result.
func (l *load) surprises() (n int64) {
	for _, f := range l.flows {
		_, failed := f.count()
		n += int64(failed)
	}
	return n
}

// checkNoExcess returns an error if more was counted than sent. The repeatable counts may be counted twice.
func (l *load) checkNoExcess(counted, repeatable counts) error {
	most, other := l.sum(func(passed, failed int) int { return passed + failed }), counts{}
	for k, n := range counted {
		if limit, expected := most[k]; !expected {
			other[k] = n
		} else if n > limit+repeatable[k] {
			return fmt.Errorf("%v is %d, but at most %d was sent", k, n, limit)
		}
	}
	// Both proxies count a request during which the connection between them breaks.
	if other.calls() > 2*l.surprises() {
		return fmt.Errorf("%d calls had an unexpected result, which does not explain the counts %v", l.surprises(), other)
	}
	return nil
}
