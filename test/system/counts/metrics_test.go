//go:build system

package counts_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"regexp"
	"strconv"
	"strings"
)

// These constants are the names of the Prometheus counters.
const (
	requests    = "zt_traffic_requests_total"
	connections = "zt_traffic_connections_total"
	bytes       = "zt_traffic_bytes_total"
)

// key identifies a counter.
type key struct {
	metric, caller, service, port, grant string
	kind                                 string // the outcome, or the direction of bytes
	code, grpcStatus                     string
}

type counts map[key]int64

func (c counts) atLeast(least counts) error {
	var errs []error
	for k, n := range least {
		if c[k] < n {
			errs = append(errs, fmt.Errorf("%v is %d, want at least %d", k, c[k], n))
		}
	}
	return errors.Join(errs...)
}

// calls returns the number of requests and connections.
func (c counts) calls() (sum int64) {
	for k, n := range c {
		if k.metric != bytes {
			sum += n
		}
	}
	return sum
}

// withoutStatuses returns the counts in the detail that "ztctl top" has.
func (c counts) withoutStatuses() map[string]int64 {
	out := map[string]int64{}
	for k, n := range c {
		k.code, k.grpcStatus = "", ""
		out[fmt.Sprint(k)] += n
	}
	maps.DeleteFunc(out, func(_ string, n int64) bool { return n == 0 })
	return out
}

// scrape is the sum of the servers' Prometheus endpoints.
type scrape struct {
	counts
	// series holds the names and labels of all series, except those that only calls with an unexpected result create.
	series map[string]bool
}

var label = regexp.MustCompile(`(\w+)="([^"]*)"`)

// scrapeAll scrapes the servers that are running.
func (m *mesh) scrapeAll() scrape {
	m.T.Helper()
	out, expected := scrape{counts{}, map[string]bool{}}, m.load.sent()
	for _, s := range m.Servers {
		if !s.Running() {
			continue
		}
		for line := range strings.Lines(m.metricsOf(s.Host)) {
			series, value, _ := strings.Cut(strings.TrimSpace(line), " ")
			name, _, _ := strings.Cut(series, "{")
			labels := map[string]string{}
			for _, match := range label.FindAllStringSubmatch(series, -1) {
				labels[match[1]] = match[2]
			}
			switch name {
			case requests, connections, bytes:
				k := key{
					name, labels["caller"], labels["service"], labels["port"], labels["grant"],
					cmp.Or(labels["outcome"], labels["direction"]), labels["code"], labels["grpc_status"],
				}
				n, err := strconv.ParseInt(value, 10, 64)
				m.Check(err)
				out.counts[k] += n
				if _, ok := expected[k]; ok {
					out.series[series] = true
				}
			case "zt_traffic_request_duration_seconds_count":
				out.series[series] = true
			}
		}
	}
	return out
}

func (m *mesh) metricsOf(host string) string {
	m.T.Helper()
	req, err := http.NewRequestWithContext(m.Context(), http.MethodGet, "http://"+host+metricsPort+"/metrics", nil)
	m.Check(err)
	req.Header.Set("Authorization", "Bearer "+metricsToken)
	resp, err := (&http.Transport{DisableKeepAlives: true, DisableCompression: true}).RoundTrip(req)
	m.Check(err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	m.Check(err)
	if resp.StatusCode != http.StatusOK {
		m.T.Fatalf("scrape %s: %s: %s", host, resp.Status, body)
	}
	return string(body)
}

// report is the output of "ztctl top -o json".
type report struct {
	Rows []struct {
		Caller, Service, Port, Grant                      string
		Succeeded, ClientErrors, ServerErrors, Denied     int64
		Connections, DeniedConnections, FailedConnections int64
		RequestBytes, ResponseBytes                       int64
	}
	Gaps []gap
}

type gap struct{ Cause string }

// top returns all traffic since the start of the test.
func (m *mesh) top() (r report) {
	m.T.Helper()
	m.Until("ztctl top to succeed", func(ctx context.Context) error {
		return m.ask(ctx, &r, "ztctl", "top", "--by", "caller,service,port,grant", "--window", "1h")
	})
	return r
}

func (r report) counts() counts {
	out := counts{}
	for _, row := range r.Rows {
		set := func(metric, kind string, n int64) {
			out[key{metric, row.Caller, row.Service, row.Port, row.Grant, kind, "", ""}] = n
		}
		set(requests, "success", row.Succeeded)
		set(requests, "client_error", row.ClientErrors)
		set(requests, "server_error", row.ServerErrors)
		set(requests, "denied", row.Denied)
		set(connections, "success", row.Connections-row.DeniedConnections-row.FailedConnections)
		set(connections, "server_error", row.FailedConnections)
		set(connections, "denied", row.DeniedConnections)
		set(bytes, "request", row.RequestBytes)
		set(bytes, "response", row.ResponseBytes)
	}
	return out
}
