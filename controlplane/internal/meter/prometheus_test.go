package meter

import (
	"compress/gzip"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil/promlint"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestExposition(t *testing.T) {
	f := newFixture(t, Limits{})
	f.endpoint.cfg.Others.(*prometheus.Registry).MustRegister(prometheus.NewGauge(prometheus.GaugeOpts{Name: "zt_other", Help: "Another metric."}))
	unavailable := uint32(14)
	f.report("shop/orders", served(4), &ztv1.TrafficSample{Port: "db", Tcp: true, Count: 1, RequestBytes: 10, ResponseBytes: 20},
		&ztv1.TrafficSample{Peer: idOf("shop/web"), Port: "http", Denied: true, Status: 403, Count: 1})
	f.report("shop/web", &ztv1.TrafficSample{Outbound: true, Peer: "shop/orders", Port: "http", Denied: true, Status: 403, Count: 2},
		&ztv1.TrafficSample{Outbound: true, Peer: "shop/orders", Port: "http", Status: 200, GrpcStatus: &unavailable, Count: 1, LatencyBuckets: []uint64{16: 1}, LatencySumSeconds: 70})
	packed, err := gzip.NewReader(f.get("Accept-Encoding", "gzip").Body)
	check(t, err)
	text, err := io.ReadAll(packed)
	check(t, err)
	const (
		service = `service="shop/orders",service_namespace="shop",`
		web     = `{mesh="shop.example",caller="shop/web",caller_namespace="shop",` + service + `port="http"`
		plain   = `{mesh="shop.example",caller="plaintext",caller_namespace="",` + service + `port="db",grant=""`
	)
	for _, want := range []string{
		`zt_traffic_requests_total` + web + `,grant="shop/read",outcome="success",code="200",grpc_status=""} 4`,
		`zt_traffic_requests_total` + web + `,grant="",outcome="denied",code="403",grpc_status=""} 3`, // both proxies add to one series
		`zt_traffic_requests_total` + web + `,grant="",outcome="server_error",code="200",grpc_status="14"} 1`,
		`zt_traffic_request_duration_seconds_bucket` + web + `,le="0.001"} 0`,
		`zt_traffic_request_duration_seconds_bucket` + web + `,le="60"} 4`,
		`zt_traffic_request_duration_seconds_bucket` + web + `,le="+Inf"} 5`,
		`zt_traffic_request_duration_seconds_sum` + web + `} 70.008`,
		`zt_traffic_request_duration_seconds_count` + web + `} 5`,
		`zt_traffic_connections_total` + plain + `,outcome="success"} 1`,
		`zt_traffic_bytes_total` + plain + `,direction="request"} 10`,
		`zt_traffic_bytes_total` + plain + `,direction="response"} 20`,
		`zt_other 0`,
	} {
		if !strings.Contains(string(text), "\n"+want+"\n") {
			t.Errorf("missing: %s", want)
		}
	}
	if problems, err := promlint.New(strings.NewReader(string(text))).Lint(); err != nil || len(problems) > 0 {
		t.Errorf("%v %v in:\n%s", err, problems, text)
	}
}

func TestSeriesAreBounded(t *testing.T) {
	f := newFixture(t, Limits{})
	for instance := range 1000 {
		sample, grpcStatus := served(1), uint32(instance)
		sample.Status, sample.GrpcStatus = uint32(instance*7), &grpcStatus
		check(t, f.count(Reporter{strconv.Itoa(instance), "shop/orders"}, report{mark: mark{1, 1}, samples: []*ztv1.TrafficSample{sample}}))
		if instance%100 == 0 {
			f.step()
		}
	}
	values, sum := series(f.get().Body.String(), "zt_traffic_requests_total"), 0
	for _, value := range values {
		n, _ := strconv.Atoi(value)
		sum += n
	}
	if len(values) > maxResults+4 || sum != 1000 {
		t.Errorf("%d series count %d requests", len(values), sum)
	}
}

func TestIdleSeriesExpire(t *testing.T) {
	f := newFixture(t, Limits{})
	failed := served(1)
	failed.Status = 500
	f.report("shop/orders", served(1), failed)
	f.pass(seriesIdle - time.Minute)
	f.report("shop/orders", served(1))
	f.expectRequests("2", "1")
	f.pass(2 * time.Minute)
	f.expectRequests("2")
	f.pass(seriesIdle)
	if left := series(f.get().Body.String(), "zt_traffic"); len(left) > 0 {
		t.Errorf("%d series remain", len(left))
	}
}

// TestNewSeriesStartAtZero checks that two Prometheus servers both see the first increase of a series.
func TestNewSeriesStartAtZero(t *testing.T) {
	f := newFixture(t, Limits{})
	connect := func() context.Context { return f.endpoint.ConnContext(t.Context(), nil) }
	scrape := func(connection context.Context, want ...string) {
		t.Helper()
		f.now = f.now.Add(time.Second)
		r, w := httptest.NewRequestWithContext(connection, http.MethodGet, "/metrics", nil), httptest.NewRecorder()
		r.Header.Set("Authorization", "Bearer "+token)
		r.Header.Set(prometheusHeader, "10")
		f.endpoint.ServeHTTP(w, r)
		if got := slices.Concat(series(w.Body.String(), "requests_total"), series(w.Body.String(), "_count")); !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	first, second, idle := connect(), connect(), connect()
	for _, connection := range []context.Context{first, second, idle} {
		scrape(connection)
	}
	f.report("shop/orders", served(5))
	scrape(first, "0", "0")
	f.expectRequests("5")
	scrape(second, "0", "0")
	scrape(first, "5", "5")
	scrape(second, "5", "5")
	scrape(idle, "5", "5") // may be another connection of the first server
	f.restart()
	scrape(connect(), "5", "5")

	f.pass(2 * seriesIdle)
	f.report("shop/orders", served(1))
	scrape(connect(), "0", "0")
	scrape(connect(), "1", "1")

	f.pass(2 * seriesIdle)
	f.report("shop/orders", served(2))
	f.pass(2 * maxHidden)
	scrape(connect(), "2", "2")
}

func TestToken(t *testing.T) {
	f := newFixture(t, Limits{})
	f.report("shop/orders", served(1))
	expect := func(authorization string, want int) {
		t.Helper()
		w := f.get("Authorization", authorization)
		if w.Code != want || strings.Contains(w.Body.String(), "shop/") != (want == http.StatusOK) {
			t.Errorf("%q: got %d, want %d: %s", authorization, w.Code, want, w.Body)
		}
	}
	for _, wrong := range []string{"", "Bearer", "Bearer ", token, "Basic " + token, "Bearer " + token[1:], "Bearer " + token + "0"} {
		expect(wrong, http.StatusUnauthorized)
	}
	expect("bearer "+token, http.StatusOK)

	file := f.endpoint.cfg.TokenFile
	check(t, os.WriteFile(file, []byte("fedcba9876543210\r\n"), 0o600))
	expect("Bearer "+token, http.StatusUnauthorized)
	expect("Bearer fedcba9876543210", http.StatusOK)
	for _, unusable := range []string{"", "short", token + "\n" + token} {
		check(t, os.WriteFile(file, []byte(unusable), 0o600))
		expect("Bearer "+unusable, http.StatusServiceUnavailable)
	}
	check(t, os.Remove(file))
	expect("Bearer fedcba9876543210", http.StatusServiceUnavailable)
}
