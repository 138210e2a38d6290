package agent_test

import (
	"crypto/tls"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	codes "github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/listenerdrain"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestDrainingListeners replaces the listeners of two gateway instances and their callee. The open connections must stay, new
// requests must get the new listeners, and each kind of revocation must still end the connections that it concerns.
func TestDrainingListeners(t *testing.T) {
	t.Parallel()
	documents := maps.Clone(leaseDocuments)
	const callers = "{from: {workloads: [%s]}, to: {services: [wiki], ports: [db]}}"
	documents["Workload wiki/cron"], documents["Workload wiki/batch"] = "{}", "{}"
	documents["Grant wiki/db"] = fmt.Sprintf(callers, "web, cron, batch")
	w := newLeaseWorld(t, documents)
	b := w.Network.Browser()
	w.Until("ben is logged in", func() bool {
		_, err := b.Login(edgetest.WikiURL, edgetest.Account("ben"))
		return err == nil && b.Cookies(edgetest.WikiURL)[logintoken.Cookie] != ""
	})
	carl := w.token("carl", time.Hour)
	loggedIn, blocked, staying := w.openWebAt(0, edgetest.Cookie(b, edgetest.WikiURL)), w.openAll(w.token("anna", time.Hour)), w.openWebAt(1, carl)
	tunnel := w.upgrade(w.gateways[1], "CONNECT wiki.wiki.mesh:5432 HTTP/1.1\r\nHost: wiki.wiki.mesh:5432", carl)
	anonymous := w.request(w.clients[0], "https://wiki.corp.example/open/narrowed", "")
	web, cron, batch := w.connectAs("web"), w.connectAs("cron"), w.connectAs("batch")
	staying = append(staying, web)
	if s := must(agent.ReadStatus(w.gateways[1].cfg.DataDir, time.Now()))(t); *s.Verified != (agent.VerifiedStatus{Tunnels: 2, WebSockets: 2}) {
		t.Errorf("the status has %+v, want the 2 tunnels and 2 WebSockets that a reload would end", s.Verified)
	}

	resp := w.Change(map[string]string{
		"EdgeGateway " + edgetest.Gateway: strings.Replace(edgetest.GatewaySpec(""), "publicPort: 443", "publicPort: 443, trustedHops: 1", 1),
		"Mesh mesh/mesh":                  "{trustDomain: shop.example, tracing: {collector: 'https://spans.invalid:4317'}}",
		"Workload wiki/wiki":              strings.Replace(documents["Workload wiki/wiki"], "protocol: tcp", "protocol: tcp, idleTimeout: 2h", 1),
	})
	for _, connections := range []string{"streams through edge/public:8443", "tunnels to wiki/wiki:db", "streams to wiki/wiki:h2, wiki/wiki:http"} {
		if !slices.ContainsFunc(resp.Warnings, func(p *ztv1.Problem) bool {
			return p.Code == codes.CodeConnectionsEnd && strings.HasPrefix(p.Message, "12h after") && strings.HasSuffix(p.Message, connections)
		}) {
			t.Errorf("got the warnings %v, want one that the %s end after 12h", resp.Warnings, connections)
		}
	}
	for _, r := range []*running{w.gateways[0], w.gateways[1], w.app} {
		info := string(must(r.admin(t).Get(t.Context(), "/server_info"))(t))
		if !strings.Contains(info, `"drain_time": "43200s"`) || !strings.Contains(info, `"drain_strategy": "Immediate"`) {
			t.Errorf("Envoy runs with %s, want a long drain time and the immediate strategy", info)
		}
		stats := must(r.admin(t).Get(t.Context(), "/stats?filter=^listener_manager.total_(listeners|filter_chains)_draining"))(t)
		if strings.Count(string(stats), ": 0\n") == 2 {
			t.Fatalf("nothing drains at %s, so the test would prove nothing", r.cfg.Workload)
		}
	}
	w.Until("a client that keeps its connection gets the new listener", func() bool {
		req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, "https://wiki.corp.example/open/whole", nil))(t)
		resp, err := w.clients[1].Do(req)
		if err != nil || resp.Body.Close() != nil || resp.StatusCode != http.StatusOK {
			t.Fatalf("a request on a draining listener got %v, %v, want the status 200", resp, err)
		}
		stats := must(w.gateways[1].admin(t).Get(t.Context(), "/stats?filter=^http.edge_8443.downstream_cx_http2_total"))(t)
		return strings.HasSuffix(string(stats), ": 2\n")
	})

	steps := []struct {
		revoke func()
		ends   []*stream.Echo
	}{
		{func() { w.change("Block mesh/anna", "{users: {provider: corp, subjects: [id-anna]}, reason: left}") }, blocked},
		{func() { w.change("Block wiki/cron", "{workloads: [cron], reason: compromised}") }, []*stream.Echo{cron}},
		{func() { w.change("Grant wiki/db", fmt.Sprintf(callers, "web")) }, []*stream.Echo{batch}},
		{func() {
			w.change("Grant wiki/open", strings.Replace(documents["Grant wiki/open"], "/open/*", "/open/whole", 1))
		}, []*stream.Echo{anonymous}},
		{func() { must(b.Submit(must(b.Open(edgetest.WikiURL+logintoken.LogoutPath))(t), nil))(t) }, loggedIn},
		{func() { w.change("Grant wiki/tunnels", "") }, []*stream.Echo{tunnel}},
	}
	for _, step := range steps {
		stream.WantOpen(t, step.ends...)
		step.revoke()
		stream.WantEnded(t, step.ends...)
		stream.WantOpen(t, staying...)
	}

	// These changes update the public listener in place, for which Envoy has no gauge.
	for n := range listenerdrain.Many {
		listeners := fmt.Sprintf("publicPort: 443, trustedHops: 1, loadBalancerCIDRs: [127.0.0.0/8, 10.0.%d.0/24]", n)
		resp := w.Change(map[string]string{"EdgeGateway " + edgetest.Gateway: strings.Replace(edgetest.GatewaySpec(""), "publicPort: 443", listeners, 1)})
		if slices.ContainsFunc(resp.Warnings, func(p *ztv1.Problem) bool { return p.Code == codes.CodeConnectionsEnd }) {
			t.Fatalf("a change that drains no filter chain got the warnings %v", resp.Warnings)
		}
	}
	w.Until("the status warns about the gateway", func() bool {
		status, _ := w.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{})
		warnings := slices.DeleteFunc(status.GetWarnings(), func(w *ztv1.Warning) bool { return w.Code != "listeners-draining" })
		return len(warnings) == 1 && warnings[0].Subject == edgetest.Gateway
	})
	stream.WantOpen(t, staying...)
}

// TestRenamedPortsKeepStreams renames all ports of a callee under a gateway's streams and tunnels. They must stay open, and
// then follow the Grants of the new names.
func TestRenamedPortsKeepStreams(t *testing.T) {
	t.Parallel()
	w := newLeaseWorld(t, leaseDocuments)
	blocked, streams := w.openAll(w.token("anna", time.Hour)), w.openAt(0, w.token("carl", time.Hour))
	rename := strings.NewReplacer("name: http,", "name: web,", "name: h2,", "name: rpc,", "name: db,", "name: sql,",
		"port: http}", "port: web}", "port: h2}", "port: rpc}", "[http, h2]", "[web, rpc]", "[http]", "[web]", "[h2]", "[rpc]", "[db]", "[sql]")
	renamed := map[string]string{}
	for key, document := range leaseDocuments {
		renamed[key] = rename.Replace(document)
	}
	w.Change(renamed)
	stream.WantOpen(t, blocked...)
	w.change("Block mesh/anna", "{users: {provider: corp, subjects: [id-anna]}, reason: left}")
	stream.WantEnded(t, blocked...) // the gateways have therefore evaluated their streams since the change
	stream.WantOpen(t, streams...)
	w.Change(map[string]string{"Grant wiki/users": "", "Grant wiki/sockets": "", "Grant wiki/tunnels": ""})
	stream.WantEnded(t, streams...)
}

// connectAs opens a TCP connection to the callee as a workload of its namespace.
func (w *leaseWorld) connectAs(name string) *stream.Echo {
	w.t.Helper()
	conn := must(tls.Dial("tcp", w.app.cfg.Address+":5432", &tls.Config{
		Certificates:       []tls.Certificate{*w.Certificate("spiffe://shop.example/ns/wiki/sa/" + name)},
		InsecureSkipVerify: true, // this test checks the callee's decisions, not its identity
	}))(w.t)
	w.t.Cleanup(func() { conn.Close() })
	s := stream.New("the connection of "+name, conn)
	go s.Receive(conn)
	stream.WantOpen(w.t, s)
	return s
}
