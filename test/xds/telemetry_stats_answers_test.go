package xds_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/answers"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// newMoodyDatabase starts a TCP application that acts on the first byte of a connection, and returns its address.
func newMoodyDatabase(t *testing.T) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { l.Close() })
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go func() {
				defer conn.Close()
				do := make([]byte, 1)
				switch conn.Read(do); do[0] {
				case 'a':
					io.WriteString(conn, "answer")
				case 'r':
					conn.(*net.TCPConn).SetLinger(0)
				case 'h':
					<-t.Context().Done()
				}
			}()
		}
	}()
	return l.Addr().String()
}

// TestCountAnswers checks which calls without a complete answer count as failures, at both proxies.
func TestCountAnswers(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	n := c.countTraffic()
	n.unanswered = &trafficstats.Unanswered{}
	arrived := make(chan struct{}, 1)
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasSuffix(r.URL.Path, "/stall") {
			w.Header().Set("Content-Length", "100")
		}
		if strings.HasSuffix(r.URL.Path, "/stall") || strings.HasSuffix(r.URL.Path, "/stream") {
			io.WriteString(w, "start")
			w.(http.Flusher).Flush()
		}
		arrived <- struct{}{}
		<-r.Context().Done()
	}))
	t.Cleanup(app.Close)
	orders := startProxy(t, p, c, xdstest.OrdersConfig(app.Listener.Addr().String(), newMoodyDatabase(t)), xds.FromAgent)
	conf := xdstest.WebConfig()
	c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
	web := startProxy(t, p, c, conf, xds.FromAgent)

	want := map[string]uint64{}
	expect := func(what string, more ...string) {
		t.Helper()
		for _, description := range more {
			want[description]++
		}
		ctx, cancel := context.WithTimeout(t.Context(), patience+xds.ConnectionLogInterval)
		defer cancel()
		got := map[string]uint64{}
		if web.Await(ctx, func() bool {
			n.mu.Lock()
			defer n.mu.Unlock()
			clear(got)
			for _, s := range n.set.Samples() {
				switch outcome := trafficstats.OutcomeOf(s); {
				case s.Incomplete > 0:
					got[s.Port+" incomplete"] += s.Incomplete
				case s.Abandoned:
					got[s.Port+" abandoned"] += s.Count
				case outcome != trafficstats.Success:
					got[fmt.Sprint(s.Port, " ", outcome)] += s.Count
				case s.Tcp && s.RequestBytes > 0:
					got["bytes"] += s.RequestBytes
				}
			}
			return maps.Equal(got, want)
		}) != nil {
			t.Fatalf("after %s, the counts are %v, want %v", what, got, want)
		}
	}
	abandon := func(path, header, start string) {
		conn, err := net.Dial("tcp", web.address(xds.EgressPort))
		check(t, err)
		defer conn.Close()
		fmt.Fprintf(conn, "GET /orders%s HTTP/1.1\r\nHost: %s\r\n%s\r\n", path, xdstest.OrdersHost, header)
		<-arrived
		for got := ""; !strings.Contains(got, start); {
			chunk := make([]byte, 1000)
			size, err := conn.Read(chunk)
			check(t, err)
			got += string(chunk[:size])
		}
		time.Sleep(2 * answers.Patience) // the client's timeout
	}
	abandon("/stream", "", "start")
	for _, poll := range [][2]string{{"/poll"}, {"/v1/long-polling?x"}, {"/pods?watch=true"}, {"/kv?index=7&wait=30s"}, {"/WatchAll"}, {"/", "Prefer: wait=60\r\n"}, {"/", "Accept: text/event-stream\r\n"}} {
		abandon(poll[0], poll[1], "")
		expect(fmt.Sprint(poll), "http client_error")
	}
	abandon("/polls/7", "", "")
	expect("a request that hangs", "http abandoned", "http incomplete")
	abandon("/stall", "", "start")
	expect("a response that stalls", "http abandoned", "http incomplete")

	// The count of the bytes shows that the callee's proxy has judged a connection.
	send := func(do, answer string) { talk(t, web.address(15432), do, answer).Close() }
	send("c", "")
	expect("a one-way message", "bytes")
	web.until(func() bool { // the caller's proxy must also have judged it before the port answers
		n.mu.Lock()
		defer n.mu.Unlock()
		return slices.ContainsFunc(slices.Collect(maps.Keys(n.tags)), func(tag string) bool {
			return strings.Contains(tag, answers.Unanswered+" "+string(xds.SideTunnel))
		})
	})
	send("a", "answer")
	expect("an answer", "bytes")
	send("r", "")
	expect("a reset", "bytes", "tcp server_error", "tcp incomplete")
	send("c", "")
	expect("a close without an answer", "bytes", "tcp abandoned", "tcp incomplete")
	for _, do := range []string{"", "h"} { // an idle connection of a pool, and a query that hangs
		conn, err := net.Dial("tcp", web.address(15432))
		check(t, err)
		defer conn.Close()
		io.WriteString(conn, do)
	}
	expect("a query that hangs", "bytes", "tcp abandoned", "tcp incomplete")
}
