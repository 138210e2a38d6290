package agent_test

import (
	"crypto/tls"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
)

// TestReplacedManager changes a setting in the connection manager of a gateway's port. The change must be confirmed, and
// Envoy must keep the previous manager for the connections that are draining.
func TestReplacedManager(t *testing.T) {
	t.Parallel()
	w := edgetest.New(t, edgetest.Config{}).Start(1)
	const host = "wiki.corp.example"
	gateway := w.Gateways[0].Config
	open, err := loadgen.Dial(net.JoinHostPort(gateway.Address, edgetest.Port), &tls.Config{ServerName: host, InsecureSkipVerify: true},
		[]loadgen.Request{loadgen.Wire(http.StatusUnauthorized, "GET", host, "/")})
	if err == nil {
		defer loadgen.Load{open}.Close()
		err = open.Ask()
	}
	if err != nil {
		t.Fatal(err)
	}
	behindBalancer := strings.Replace(edgetest.GatewaySpec(""), "publicPort: 443", "publicPort: 443, trustedHops: 1", 1)
	w.Change(map[string]string{"EdgeGateway " + edgetest.Gateway: behindBalancer})
	bearer := "Bearer " + w.Provider.BearerToken("anna", "api", nil)
	w.Until("new connections trust the load balancer", func() bool {
		return strings.Contains(w.Get(edgetest.WikiURL, "Authorization", bearer, "X-Forwarded-For", "192.0.2.7").Body, "192.0.2.7")
	})
	loadedOnce := func() {
		t.Helper()
		stats, err := envoy.NewAdmin(filepath.Join(gateway.DataDir, "envoy-admin.sock")).Get(t.Context(), "/stats?filter=_manager/")
		if err != nil || strings.Count(stats, "config_reload: 1\n") != 2 || strings.Contains(stats, `version_text: ""`) {
			t.Errorf("want two connection managers that Envoy has neither replaced nor removed, got: %v\n%s", err, stats)
		}
	}
	loadedOnce()
	if err := open.Ask(); err != nil {
		t.Errorf("a request on the draining connection failed: %v", err)
	}
	w.Change(map[string]string{"EdgeGateway " + edgetest.Gateway: edgetest.GatewaySpec("")})
	w.Until("new connections use the first manager again", func() bool {
		r := w.Get(edgetest.WikiURL, "Authorization", bearer, "X-Forwarded-For", "192.0.2.7")
		return r.Status == http.StatusOK && !strings.Contains(r.Body, "192.0.2.7")
	})
	loadedOnce()
}
