package agent_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
	"github.com/ztmesh/ztmesh/xds"
)

// The kinds of open exchanges.
const (
	chunkedUpload = "chunked upload"
	sizedUpload   = "upload with Content-Length"
	getUpload     = "GET with a body"
	longPoll      = "long poll"
	download      = "streaming response"
	webSocket     = "WebSocket"
	connection    = "TCP connection"
)

// A place is a way to reach an application. Its name identifies it in the table of revocations.
type place struct {
	name    string
	service string // the external service that it calls, or ""
	people  bool   // the clients are people at a gateway, although the service is external
	// The function address returns the host and port for an exchange that a revocation covers, or for a bystander's.
	address func(victim bool) string
	clients map[string]*http.Client                          // by protocol; nil for TCP
	scheme  string                                           // unused for TCP
	connect func(address string, p person) (net.Conn, error) // only for TCP
}

// A person is the user of an exchange, and the path that the user calls.
type person struct{ token, path string }

// An openExchange is one cell's stream.
type openExchange struct {
	*stream.Echo
	place *place
	kind  string
}

// revocationWorld has an edge gateway, a callee, a caller and an egress gateway, all with real agents and proxies.
type revocationWorld struct {
	*edgetest.World
	t           *testing.T
	documents   map[string]string // the spec without any revocation
	ports       map[string][2]string
	web, out    *edgetest.Agent
	places      []*place
	certificate string
	labServer   netip.AddrPort

	lastID  atomic.Int64
	waiting sync.Map // holds a *heldRequest by its ID
}

// A heldRequest connects a request in the application with the test.
type heldRequest struct {
	kind    string
	echo    *stream.Echo
	lines   *io.PipeReader // what the test sends, unless the request is an upload
	arrived chan struct{}
}

// externalServices holds the names of the external services, each with its egress gateway or "".
var externalServices = map[string]string{"api": "", "far": "edge/out", "db": "", "fardb": "edge/out", "teamdb": edgetest.Gateway}

func newRevocationWorld(t *testing.T) *revocationWorld {
	w := &revocationWorld{t: t}
	w.World = edgetest.New(t, edgetest.Config{App: w.serve, Mesh: mesh.Config{Tune: func(cfg *controlplane.Config) {
		cfg.Resolution = controlplane.Resolution{Resolver: localResolver{}}
	}}})
	w.startExternalServers()
	w.labServer = netip.MustParseAddrPort(w.NewTCPApp())
	w.documents = w.initialDocuments()
	w.certificate, _ = clientCertificate(t, "client", time.Now().Add(20*time.Hour))
	w.restore(w.documents)
	w.web, w.out = w.Run("wiki/web"), w.Run("edge/out")
	w.Start(1)
	w.addPlaces()
	return w
}

// startExternalServers starts two servers for the HTTP services, and two for the TCP services.
func (w *revocationWorld) startExternalServers() {
	var names []string
	for name := range externalServices {
		names = append(names, "a."+name+".example", "b."+name+".example")
	}
	config := &tls.Config{Certificates: []tls.Certificate{w.CA.Issue(names...)}, ClientAuth: tls.RequireAnyClientCert}
	var web, echo [2]string
	for i := range 2 {
		s := httptest.NewUnstartedServer(http.HandlerFunc(w.serve))
		s.TLS, s.Config.ErrorLog = config, slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
		s.StartTLS()
		l := must(tls.Listen("tcp", "127.0.0.1:0", config))(w.t)
		w.t.Cleanup(func() { l.Close(); s.CloseClientConnections(); s.Close() })
		go func() {
			for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
				go func() { _, _ = io.Copy(conn, conn); conn.Close() }()
			}
		}()
		_, web[i], _ = net.SplitHostPort(s.Listener.Addr().String())
		_, echo[i], _ = net.SplitHostPort(l.Addr().String())
	}
	w.ports = map[string][2]string{"api": web, "far": web, "db": echo, "fardb": echo, "teamdb": echo}
}

// service returns the spec of an external service. Victims use its first host and port, and bystanders its last ones.
func (w *revocationWorld) service(name string, firstHost, firstPort bool) string {
	hosts, ports, more := "b."+name+".example", w.ports[name][1], ""
	if firstHost {
		hosts = "a." + name + ".example, " + hosts
	}
	if firstPort {
		ports = w.ports[name][0] + ", " + ports
	}
	if strings.HasSuffix(name, "db") {
		more = ", protocol: tcp"
	}
	if via := externalServices[name]; via != "" {
		more += ", via: " + via
	}
	return fmt.Sprintf("{external: {hosts: [%s], ports: [%s], tls: {ca: $CA, clientCertificate: %s}%s}}", hosts, ports, name, more)
}

// grants returns the Grants with a prefix, which allow HTTP requests for some paths. The suffix has further fields.
func grants(prefix, paths, suffix string) map[string]string {
	out := map[string]string{}
	for name, grant := range map[string]string{
		"people":   leaseUsers + ", to: {services: [wiki], ports: [plain, verified, h2]",
		"web":      "from: {workloads: [web], users: {provider: corp}}, to: {services: [wiki], ports: [plain, verified]",
		"external": "from: {workloads: [web]}, to: {services: [api, far]",
	} {
		out["Grant wiki/"+prefix+"-"+name] = fmt.Sprintf("{%s, paths: [%s]}%s}", grant, paths, suffix)
		out["Grant wiki/"+prefix+"-"+name+"-sockets"] = fmt.Sprintf("{%s, paths: [%s], upgrades: [websocket]}%s}", strings.Replace(grant, ", h2", "", 1), paths, suffix)
	}
	return out
}

// tunnelGrant allows the victim's tunnels. Its argument has further fields.
const tunnelGrant = "{from: {gateways: [edge/public], users: {provider: corp, subjects: [id-anna]}}, to: {services: [wiki], ports: [db]}%s}"

// reservedException lets a service use one address.
const reservedException = "{finding: reserved-address, subject: wiki/%s, peers: [%s/32], owner: o, reason: r, until: 2040-01-01T00:00:00Z}"

func (w *revocationWorld) initialDocuments() map[string]string {
	documents := map[string]string{
		"Segment mesh/wiki": "{namespaces: [wiki], admits: [edge], continuous: true}",
		"Segment mesh/edge": "{namespaces: [edge]}",
		"Workload wiki/wiki": "{serves: [{name: plain, port: 8080, protocol: http, target: $APP, upgrades: [websocket], authorizeOnce: true}, " +
			"{name: verified, port: 8081, protocol: http, target: $APP, upgrades: [websocket]}, {name: h2, port: 8082, protocol: http2, target: $APP}, " +
			"{name: db, port: 5432, protocol: tcp, target: $ECHO}]}",
		"Workload wiki/web":    "{}",
		"EdgeGateway edge/out": "{egress: {namespaces: [wiki], port: 15443}}",
		"EdgeRoute wiki/wiki":  "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{to: [{service: wiki, port: plain}]}]}",
		"EdgeRoute wiki/docs":  "{gateways: [edge/public], hosts: [docs.corp.example], rules: [{to: [{service: wiki, port: h2}]}]}",
		"Service wiki/lab":     w.lab("127.0.0.0/8, 192.0.2.1"),
		"Exception edge/lab":   fmt.Sprintf(reservedException, "lab", w.labServer.Addr()),
		"Grant wiki/people-db": "{" + leaseUsers + ", to: {services: [teamdb]}}",
		"EdgeGateway " + edgetest.Gateway: strings.TrimSuffix(edgetest.GatewaySpec(""), "}") +
			fmt.Sprintf(", egress: {namespaces: [wiki]}, destinations: [{hosts: [a.teamdb.example, b.teamdb.example], ports: [%s, %s], namespaces: [wiki]}]}",
				w.ports["teamdb"][0], w.ports["teamdb"][1]),
		"Grant wiki/staff":   "",
		"Grant wiki/tunnels": fmt.Sprintf(tunnelGrant, ""),
		"Grant wiki/db":      "{from: {workloads: [web]}, to: {services: [db, fardb, lab]}}",
		"Grant wiki/bob":     "{from: {gateways: [edge/public], users: {provider: corp, subjects: [id-bob]}}, to: {services: [wiki], ports: [db]}}",
	}
	for name, via := range externalServices {
		documents["Service wiki/"+name] = w.service(name, true, true)
		documents["Credential wiki/"+name] = fmt.Sprintf("{hosts: [a.%[1]s.example, b.%[1]s.example], clientCertificate: {}}", name)
		documents["Exception "+map[bool]string{false: "wiki/", true: "edge/"}[via != ""]+name] = fmt.Sprintf(reservedException, name, "127.0.0.1")
	}
	maps.Copy(documents, grants("kept", "/kept", ""))
	maps.Copy(documents, grants("lost", "/lost, /spare", ""))
	return documents
}

// lab returns the spec of a service that has addresses. Its server gets the client's bytes unchanged.
func (w *revocationWorld) lab(addresses string) string {
	return fmt.Sprintf("{external: {addresses: [%s], port: %d, tls: {passthrough: true}, via: edge/out}}", addresses, w.labServer.Port())
}

// restore undoes the changes to some documents, and sets the client certificates, which a change may have suspended.
func (w *revocationWorld) restore(changed map[string]string) {
	original := map[string]string{}
	for key := range changed {
		original[key] = w.documents[key]
	}
	revision := w.SubmitChange(original).Revision
	for name := range externalServices {
		w.SetCredential("wiki/"+name, w.certificate)
	}
	w.WaitApplied(revision)
}

// httpClients returns a client for each protocol. The bystanders share the HTTP/2 connection with the victims.
func (w *revocationWorld) httpClients(address string, config *tls.Config, protocols ...string) map[string]*http.Client {
	out := map[string]*http.Client{}
	for _, protocol := range protocols {
		transport := &http.Transport{TLSClientConfig: config.Clone(), Protocols: new(http.Protocols), DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, address)
		}}
		transport.Protocols.SetHTTP1(protocol == "HTTP/1.1")
		transport.Protocols.SetHTTP2(protocol == "HTTP/2")
		transport.Protocols.SetUnencryptedHTTP2(protocol == "HTTP/2")
		w.t.Cleanup(transport.CloseIdleConnections)
		out[protocol] = &http.Client{Transport: transport}
	}
	return out
}

// addPlaces lists the places. Those whose names end in "alone" bypass the caller's proxy, as a compromised caller could.
func (w *revocationWorld) addPlaces() {
	both := []string{"HTTP/1.1", "HTTP/2"}
	asWeb := func(serverName string) *tls.Config {
		return &tls.Config{
			Certificates: []tls.Certificate{*w.Certificate("spiffe://shop.example/ns/wiki/sa/web")}, ServerName: serverName,
			InsecureSkipVerify: true, // this test checks the proxies' decisions, not their identities
		}
	}
	fixed := func(address string) func(bool) string { return func(bool) string { return address } }
	external := func(name string) func(bool) string {
		return func(victim bool) string {
			if victim {
				return "a." + name + ".example:" + w.ports[name][0]
			}
			return "b." + name + ".example:" + w.ports[name][1]
		}
	}
	edge, callee, proxy, out := w.Gateways[0].Config.Address+":"+edgetest.Port, w.Callee.Config.Address, w.web.Config.EgressAddress+":15001", w.out.Config.Address+":15443"
	public := w.ClientTLS()
	viaProxy := func(address string, _ person) (net.Conn, error) {
		conn, err := net.Dial("tcp", proxy)
		return connectThrough(conn, err, address, "")
	}
	viaEdge := func(address string, p person, headers string) (net.Conn, error) {
		config := public.Clone()
		config.ServerName = "wiki.corp.example"
		conn, err := tls.Dial("tcp", edge, config)
		return connectThrough(conn, err, address, headers+"Authorization: Bearer "+p.token+"\r\n")
	}
	atGateway := func(service string) func(string, person) (net.Conn, error) {
		return func(address string, _ person) (net.Conn, error) {
			host, port, _ := net.SplitHostPort(address)
			return tls.Dial("tcp", out, asWeb("tunnel."+service+".wiki."+port+"."+host))
		}
	}
	w.places = []*place{
		{name: "gateway", scheme: "https", address: fixed("wiki.corp.example"), clients: w.httpClients(edge, public, both...)},
		{name: "gateway to a continuous port", scheme: "https", address: fixed("docs.corp.example"), clients: w.httpClients(edge, public, "HTTP/2")},
		{name: "gateway's tunnel", address: fixed("wiki.wiki.mesh:5432"), connect: func(address string, p person) (net.Conn, error) {
			return viaEdge(address, p, "")
		}},
		{name: "tunnel to an external service", service: "teamdb", people: true, address: external("teamdb"), connect: func(address string, p person) (net.Conn, error) {
			host, port, _ := net.SplitHostPort(address)
			return viaEdge("teamdb.wiki.mesh:"+port, p, xds.TunnelInstanceHeader+": "+host+"\r\n")
		}},
		{name: "continuous port", scheme: "https", address: fixed("verified.wiki.wiki.mesh"), clients: w.httpClients(callee+":8081", asWeb(""), both...)},
		{name: "other port", scheme: "https", address: fixed("plain.wiki.wiki.mesh"), clients: w.httpClients(callee+":8080", asWeb(""), "HTTP/2")},
		{name: "external", service: "api", scheme: "http", address: external("api"), clients: w.httpClients(proxy, nil, both...)},
		{name: "external by gateway", service: "far", scheme: "http", address: external("far"), clients: w.httpClients(proxy, nil, "HTTP/1.1")},
		{name: "egress gateway alone", service: "far", scheme: "https", address: external("far"), clients: w.httpClients(out, asWeb("requests.far.wiki"), "HTTP/2")},
		{name: "external TCP", service: "db", address: external("db"), connect: viaProxy},
		{name: "external TCP by gateway", service: "fardb", address: external("fardb"), connect: viaProxy},
		{name: "egress tunnel alone", service: "fardb", address: external("fardb"), connect: atGateway("fardb")},
		{name: "egress tunnel to an address alone", service: "lab", address: fixed(w.labServer.String()), connect: atGateway("lab")},
	}
}

// connectThrough opens a tunnel on a new connection to a proxy.
func connectThrough(conn net.Conn, err error, address, headers string) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	fmt.Fprintf(conn, "CONNECT %[1]s HTTP/1.1\r\nHost: %[1]s\r\n%s\r\n", address, headers)
	resp, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: http.MethodConnect}) // the server sends nothing first
	if err != nil || resp.StatusCode != http.StatusOK {
		conn.Close()
		return nil, fmt.Errorf("got %v, %w", resp, err)
	}
	return conn, nil
}

// serve is the application. It reports what it sees of uploads and long polls, and so whether they have been canceled.
func (w *revocationWorld) serve(rw http.ResponseWriter, r *http.Request) {
	value, ok := w.waiting.LoadAndDelete(r.Header.Get("X-Id"))
	if !ok {
		if r.Header.Get("Upgrade") != "" {
			echoStream(rw, r)
		}
		return
	}
	held := value.(*heldRequest)
	close(held.arrived)
	defer context.AfterFunc(r.Context(), func() { held.lines.Close() })()
	switch held.kind {
	case longPoll:
		held.echo.Receive(held.lines)
	case download:
		control := http.NewResponseController(rw)
		for lines := bufio.NewScanner(held.lines); control.Flush() == nil && lines.Scan(); {
			fmt.Fprintln(rw, lines.Text())
		}
	default:
		held.echo.Receive(r.Body)
	}
}

// open opens every kind of exchange at a place.
func (w *revocationWorld) open(at *place, victim bool, p person) (all []openExchange) {
	w.t.Helper()
	add := func(protocol, kind string, try func(name string) *stream.Echo) {
		name := fmt.Sprintf("%s, %s %s to %s%s", at.name, protocol, kind, at.address(victim), p.path)
		var s *stream.Echo
		w.Until(name+" opens", func() bool { s = try(name); return s != nil })
		all = append(all, openExchange{s, at, kind})
	}
	if at.connect != nil {
		add("", connection, func(name string) *stream.Echo { return w.tryConnection(name, at, at.address(victim), p) })
	}
	for protocol, client := range at.clients {
		url := at.scheme + "://" + at.address(victim) + p.path
		w.awaitAllowed(client, url, p.token)
		for _, kind := range []string{chunkedUpload, sizedUpload, getUpload, longPoll, download, webSocket} {
			if kind != webSocket || protocol == "HTTP/1.1" { // Go's client has no WebSockets over HTTP/2
				add(protocol, kind, func(name string) *stream.Echo {
					return w.tryRequest(name, kind, client, url, p.token)
				})
			}
		}
	}
	return all
}

// tryConnection returns nil unless the server echoes a line.
func (w *revocationWorld) tryConnection(name string, at *place, address string, p person) *stream.Echo {
	conn, err := at.connect(address, p)
	if err != nil {
		return nil
	}
	w.t.Cleanup(func() { conn.Close() })
	in := bufio.NewReader(conn)
	fmt.Fprint(conn, stream.Ping)
	if _, err := in.ReadString('\n'); err != nil {
		return nil
	}
	s := stream.New(name, conn)
	go s.Receive(in)
	return s
}

// tryRequest returns nil unless the request reaches the application.
func (w *revocationWorld) tryRequest(name, kind string, client *http.Client, url, token string) *stream.Echo {
	lines, out := io.Pipe()
	w.t.Cleanup(func() { out.Close() })
	held := &heldRequest{kind: kind, echo: stream.New(name, out), lines: lines, arrived: make(chan struct{})}
	req := must(http.NewRequestWithContext(w.t.Context(), http.MethodGet, url, nil))(w.t)
	req.Header.Set(tokenHeader(token))
	req.Header.Set("Origin", req.URL.Scheme+"://"+req.URL.Host)
	switch kind {
	case webSocket:
		maps.Copy(req.Header, http.Header{"Connection": {"upgrade"}, "Upgrade": {"websocket"}})
		resp, err := client.Do(req)
		if err != nil {
			return nil
		}
		w.t.Cleanup(func() { resp.Body.Close() })
		if resp.StatusCode != http.StatusSwitchingProtocols {
			return nil
		}
		s := stream.New(name, resp.Body.(io.Writer))
		go s.Receive(resp.Body)
		return s
	case sizedUpload:
		req.Method, req.Body, req.ContentLength = http.MethodPut, lines, 500
	case chunkedUpload:
		req.Method, req.Body, req.ContentLength = http.MethodPut, lines, -1
	case getUpload:
		req.Body, req.TransferEncoding = lines, []string{"chunked"}
	}
	id := fmt.Sprint(w.lastID.Add(1))
	req.Header.Set("X-Id", id)
	w.waiting.Store(id, held)
	failed := make(chan struct{})
	go func() {
		defer close(failed)
		resp, err := client.Do(req)
		if err != nil {
			return
		}
		defer resp.Body.Close()
		if kind == download && resp.StatusCode == http.StatusOK {
			held.echo.Receive(resp.Body)
		}
	}()
	select {
	case <-held.arrived:
		return held.echo
	case <-failed:
	case <-time.After(mesh.Patience / 4): // Go's client reports no error while it waits for the body
	}
	out.Close()
	return nil
}

// awaitAllowed waits until a short request succeeds.
func (w *revocationWorld) awaitAllowed(client *http.Client, url, token string) {
	w.t.Helper()
	var last string
	defer func() {
		if last != "" {
			w.t.Logf("GET %s: got %s", url, last)
		}
	}()
	w.Until(url+" is allowed", func() bool {
		req := must(http.NewRequestWithContext(w.t.Context(), http.MethodGet, url, nil))(w.t)
		req.Header.Set(tokenHeader(token))
		resp, err := client.Do(req)
		if last = fmt.Sprint(resp, err); err == nil {
			if resp.Body.Close(); resp.StatusCode == http.StatusOK {
				last = ""
			}
		}
		return last == ""
	})
}
