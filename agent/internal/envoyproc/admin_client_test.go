package envoyproc

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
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
	for gauge, busy := range map[string]bool{
		"http.in_http.downstream_rq_active": true, "http.out_http.downstream_rq_active": false, "http.in_http.downstream_cx_active": false,
	} {
		envoy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if regexp.MustCompile(r.FormValue("filter")).MatchString(gauge) {
				fmt.Fprintf(w, `{"stats": [{"name": %q, "value": 1}]}`, gauge)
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
			t.Errorf("with %s: got %d, and then %d, %v", gauge, first, second, err)
		}
		envoy.Close()
	}
}
