package envoyproc

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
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
