package envoyproc

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func TestServesOrDrains(t *testing.T) {
	for state, want := range map[string]bool{"LIVE": true, "DRAINING": true, "INITIALIZING": false} {
		envoy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if state != "LIVE" {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
			fmt.Fprintln(w, state)
		}))
		dial := func(context.Context, string, string) (net.Conn, error) {
			return net.Dial("tcp", envoy.Listener.Addr().String())
		}
		admin := &Admin{&http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}}
		if got := admin.ServesOrDrains(t.Context()); got != want {
			t.Errorf("in the state %s: got %t, want %t", state, got, want)
		}
		envoy.Close()
	}
}

func TestApplicationCallsChangesWhileRequestsRun(t *testing.T) {
	for gauges, busy := range map[string]bool{
		"http.in_http.downstream_rq_active cluster.app/http.upstream_rq_active": true,
		"http.out_http.downstream_rq_active cluster.app/db.upstream_rq_active":  false,
		"http.in_http.downstream_rq_active cluster.app/http.upstream_cx_active": false,
	} {
		envoy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if slices.ContainsFunc(strings.Fields(gauges), regexp.MustCompile(r.FormValue("filter")).MatchString) {
				fmt.Fprint(w, `{"stats": [{"value": 1}]}`)
			} else {
				fmt.Fprint(w, "{}")
			}
		}))
		dial := func(context.Context, string, string) (net.Conn, error) {
			return net.Dial("tcp", envoy.Listener.Addr().String())
		}
		admin := &Admin{&http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}}
		first, _ := admin.ApplicationCalls(t.Context())
		if second, err := admin.ApplicationCalls(t.Context()); err != nil || (first != second) != busy {
			t.Errorf("with %s: got %d, and then %d, %v", gauges, first, second, err)
		}
		envoy.Close()
	}
}
