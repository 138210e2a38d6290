package agent_test

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
)

// TestRoutesOnOpenConnections checks that a confirmed change applies to the very next request on a client's connection,
// even if the connection belongs to a listener that is draining.
func TestRoutesOnOpenConnections(t *testing.T) {
	t.Parallel()
	w := edgetest.New(t, edgetest.Config{Documents: map[string]string{
		"Grant wiki/staff": "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http]}}",
	}}).Start(1)
	clients := map[string]*http.Client{"HTTP/1.1": w.PooledClient(false), "HTTP/2": w.PooledClient(true)}
	expect := func(when string, want int) {
		t.Helper()
		for protocol, client := range clients {
			resp, err := client.Get(edgetest.WikiURL + "/internal")
			if err != nil {
				t.Fatalf("%s, %s: got %v, want the status %d", when, protocol, err, want)
			}
			io.Copy(io.Discard, resp.Body)
			if resp.Body.Close(); resp.StatusCode != want {
				t.Errorf("%s, %s: got the status %d, want %d", when, protocol, resp.StatusCode, want)
			}
		}
	}
	route := func(paths string) map[string]string {
		return map[string]string{"EdgeRoute wiki/wiki": "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{paths: [" + paths + "], to: [{service: wiki}]}]}"}
	}
	expect("at first", http.StatusOK)
	w.Change(route("/public/**"))
	expect("after the route was narrowed", http.StatusNotFound)
	w.Change(route("/**"))
	expect("after the route was widened", http.StatusOK)

	w.Change(map[string]string{"EdgeGateway " + edgetest.Gateway: strings.Replace(edgetest.GatewaySpec(""), edgetest.Port, "8444", 1)})
	expect("after the listener moved to another port", http.StatusMisdirectedRequest)
	w.Change(map[string]string{"EdgeGateway " + edgetest.Gateway: edgetest.GatewaySpec("")})
	expect("after the listener returned", http.StatusOK)
}
