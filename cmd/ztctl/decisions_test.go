package main

import (
	"bufio"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const recordedSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: corp, audiences: [shop], jwks: {inline: %[1]q}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {tcpCalls: [{service: partner, localPort: 15432}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: cart}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %[2]q}, {name: db, port: 5432, protocol: tcp, target: %[3]q}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: store, name: stock}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: partner}
spec: {external: {hosts: [db.partner.example], port: %[4]d, protocol: tcp, tls: {disabled: true}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: partner-is-here}
spec: {finding: reserved-address, subject: partner, peers: [127.0.0.0/8], owner: shop, reason: test, until: %[5]q}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: partner-has-no-tls}
spec: {finding: plaintext-egress, subject: partner, owner: shop, reason: test, until: %[5]q}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-partner}
spec: {from: {workloads: [web]}, to: {services: [partner]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [http], methods: [GET]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-db}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [db]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: users-write}
spec: {from: {workloads: [web], users: {provider: corp}}, to: {services: [orders], ports: [http], methods: [PUT], paths: [/cart]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-posts}
spec: {mode: shadow, from: {workloads: [web]}, to: {services: [orders], ports: [http], methods: [POST], paths: [/new]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec:
  trustDomain: shop.example
`

// forgedID is the decision ID that the application and the callers in TestDecisionRecords try to forge.
const forgedID = "1700000000-5f0c8a4e-1b7d-4c39-9e62-3a8d7b10c4f5"

// recorded is a mesh with two servers and with proxies for web and orders. Each proxy connects to a different
// server.
type recorded struct {
	*mesh.Mesh
	t           *testing.T
	spec, token string
	web, orders *mesh.Instance
	client      *http.Client
	contexts    map[*mesh.Server]string
}

// oneAddress resolves every name to the same address.
type oneAddress struct{ netip.Addr }

func (o *oneAddress) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return []netip.Addr{o.Addr}, nil
}

func newRecorded(t *testing.T) *recorded {
	resolver := &oneAddress{}
	m := mesh.New(t, mesh.Config{Servers: 2, Tune: func(c *controlplane.Config) {
		c.Decisions.MaxBytes, c.Resolution.Resolver = 1<<20, resolver
	}})
	r := &recorded{Mesh: m, t: t, client: &http.Client{Timeout: mesh.Patience, Transport: &http.Transport{}}}
	t.Cleanup(r.client.CloseIdleConnections)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	r.check(err)
	keys, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key.Public(), Algorithm: "ES256", KeyID: "k"}}})
	r.check(err)
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: key}, nil)
	r.check(err)
	end := time.Now().Add(time.Hour)
	r.token, err = jwt.Signed(signer).Claims(jwt.Claims{Issuer: "corp", Subject: "alice", Audience: []string{"shop"}, Expiry: jwt.NewNumericDate(end)}).Serialize()
	r.check(err)
	app := m.NewHandler(func(w http.ResponseWriter, req *http.Request) {
		if w.Header().Set(xds.DecisionHeader, forgedID); req.URL.Path == "/own-403" {
			w.WriteHeader(http.StatusForbidden)
		}
	})
	db := netip.MustParseAddrPort(m.NewTCPApp())
	resolver.Addr = db.Addr()
	r.spec = fmt.Sprintf(recordedSpec, keys, app, db, db.Port(), end.UTC().Format(time.RFC3339))
	m.Apply(r.spec)
	r.contexts = map[*mesh.Server]string{m.Servers[0]: m.Contexts(m.Servers[0]), m.Servers[1]: m.Contexts(m.Servers[1])}
	r.orders = m.Enrol("shop/orders").UseServers(m.Servers[1]).Start()
	r.web = m.Enrol("shop/web").UseServers(m.Servers[0]).Start()
	m.Until("web reaches orders", func() bool {
		status, _ := r.call("GET", "orders.shop.mesh/", "")
		return status == http.StatusOK
	})
	return r
}

func (r *recorded) check(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

// call sends a request through the proxy of web, and returns the response's status and decision ID.
func (r *recorded) call(method, target, token string) (status int, id string) {
	r.t.Helper()
	host, path, _ := strings.Cut(target, "/")
	req, err := http.NewRequestWithContext(r.t.Context(), method, "http://"+r.web.At(xds.EgressPort)+"/"+path, nil)
	r.check(err)
	req.Host = host
	req.Header.Set(xds.DecisionHeader, forgedID)
	req.Header.Set("X-Request-Id", forgedID[11:])
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	resp, err := r.client.Do(req)
	r.check(err)
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body)
	r.check(err)
	return resp.StatusCode, strings.Join(resp.Header.Values(xds.DecisionHeader), ",")
}

// denied sends a request that a proxy must deny with the status want, and returns the decision ID.
func (r *recorded) denied(want int, method, target, token string) string {
	r.t.Helper()
	status, id := r.call(method, target, token)
	if status != want || id == "" || strings.Contains(id, forgedID[11:]) {
		r.t.Fatalf("%s %s: got %d with the id %q, want %d with a new id", method, target, status, id, want)
	}
	return id
}

// ztctl runs a command against one server.
func (r *recorded) ztctl(s *mesh.Server, args ...string) (code int, stdout, stderr string) {
	var out, errs sink
	a := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &errs, Now: time.Now}}
	return a.main(r.t.Context(), append(args, "--config", r.contexts[s]), nil), out.String(), errs.String()
}

// shows waits until a command succeeds, checks that its output contains every string in want, and returns
// stdout.
func (r *recorded) shows(s *mesh.Server, command string, want ...string) (stdout string) {
	r.t.Helper()
	var stderr string
	r.Until(command+" succeeds", func() bool {
		var code int
		code, stdout, stderr = r.ztctl(s, strings.Fields(command)...)
		return code == app.ExitOK
	})
	r.t.Logf("ztctl %s\n%s%s", command, stdout, stderr)
	for _, text := range want {
		if !strings.Contains(strings.Join(strings.Fields(stdout+stderr), " "), text) {
			r.t.Errorf("ztctl %s does not print %q", command, text)
		}
	}
	return stdout
}

// waitRecorded waits until ztctl decisions --export reports count requests that contain all the
// space-separated fields.
func (r *recorded) waitRecorded(count uint64, fields string) {
	r.t.Helper()
	r.Until(fmt.Sprintf("%d requests are recorded as %s", count, fields), func() bool {
		_, out, _ := r.ztctl(r.Servers[0], "decisions", "--export")
		var n uint64
		for line := range strings.Lines(out) {
			var d ztv1.DecisionRecord
			r.check(protojson.Unmarshal([]byte(line), &d))
			if !slices.ContainsFunc(strings.Fields(fields), func(f string) bool { return !strings.Contains(line, f) }) && !d.StillOpen {
				n += d.Count
			}
		}
		if strings.Contains(out, "card=") || strings.Contains(out, r.token) || strings.Contains(out, forgedID) {
			r.t.Fatalf("the records have a query, a token or a forged id:\n%s", out)
		}
		return n == count
	})
}

// TestDecisionRecords checks that requests through real proxies appear in ztctl explain and ztctl decisions.
func TestDecisionRecords(t *testing.T) {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	r := newRecorded(t)
	first, second := r.Servers[0], r.Servers[1]
	const orders = "orders.shop.mesh"

	// Each kind of denial gets a decision ID that either server can explain.
	id := r.denied(403, "DELETE", orders+"/orders/7?card=4711", "")
	noGrant := r.denied(403, "GET", "stock.store.mesh/items", "")
	for _, s := range r.Servers {
		r.shows(s, "explain "+id, "deny shop/web shop/orders:http DELETE /orders/7 default", "shop/web-reads to.methods: allows GET, not DELETE", "kind: Grant")
		r.shows(s, "explain "+noGrant, "store/stock:http GET /items default", "by the proxy of shop/web", "no grant targets store/stock", "name: web-to-stock")
	}
	r.shows(first, "explain "+r.denied(401, "GET", orders+"/", "nonsense"), "the JWT was rejected")
	r.shows(first, "explain "+r.denied(403, "PUT", orders+"/other", r.token), "shop/web for corp:alice", "shop/users-write to.paths", "alice")
	r.shows(first, "explain -o json "+r.denied(403, "POST", orders+"/new", ""), `"shadow": { "allowed": true, "reason": "grant:shop/web-posts" }`, `"field": "mode"`)
	if status, id := r.call("GET", orders+"/own-403", ""); status != http.StatusForbidden || id != "" {
		t.Errorf("the application's own 403: got %d with the id %q, want none", status, id)
	}
	r.shows(first, "explain "+r.deniedUpgrade(), "form (upgrade_failed)")
	for text, want := range map[string]string{"7": "is not a decision ID", forgedID: "the record has expired", "9" + forgedID[1:]: "check that the ID is correct"} {
		if code, _, stderr := r.ztctl(first, "explain", text); code != app.ExitError || !strings.Contains(stderr, want) {
			t.Errorf("explain %s: got the exit code %d and %q, want %q", text, code, stderr, want)
		}
	}
	r.shows(first, "decisions --verdict shadow", "POST /new default allow grant:shop/web-posts")
	r.checkEditors(id, noGrant)

	// The suggested grant allows the request. Enabling learning mode does not replace any listener, and every
	// request is then recorded.
	grant := r.shows(first, "explain --grant "+id)
	before, err := r.orders.Get(t.Context(), "/config_dump?resource=dynamic_listeners")
	r.check(err)
	r.Apply(r.spec + "  decisions: {learn: [shop]}\n---\n" + grant)
	if after, err := r.orders.Get(t.Context(), "/config_dump?resource=dynamic_listeners"); err != nil || after != before {
		t.Errorf("learning has changed a listener, or: %v", err)
	}
	r.shows(first, "explain "+id, "the spec has changed since", "the current spec allows the request (grant:shop/web-to-orders)")
	for range 25 {
		if status, _ := r.call("DELETE", orders+"/orders/7?card=4711", ""); status != http.StatusOK {
			t.Fatalf("with the proposed grant: got %d, want 200", status)
		}
	}
	r.call("PUT", orders+"/cart", r.token)
	r.connections()
	r.waitRecorded(25, `"path":"/orders/7" "allowed":true "reason":"grant:shop/web-to-orders" "samplePercent":100 /sa/web`)
	r.waitRecorded(1, `"path":"/cart" "provider":"corp" "subject":"alice" "reason":"grant:shop/users-write"`)
	r.waitRecorded(1, `"port":"db" "tcp":true "allowed":true "reason":"grant:shop/web-db" /sa/web`)
	r.waitRecorded(1, `"port":"db" "tcp":true "reason":"default" /sa/cart`)
	r.waitRecorded(1, `"service":"shop/partner" "tcp":true "byCaller":true "reason":"grant:shop/web-partner"`)
	r.shows(second, "decisions --service orders --caller web --verdict allow", "25 allow shop/web shop/orders:http DELETE /orders/7", "all requests have been recorded in shop")

	// The output reports a stopped server, and the server's records survive its restart.
	second.Stop()
	r.shows(first, "decisions", "server "+second.ID()+" did not respond")
	second.Start()
	r.shows(first, "explain "+id, "DELETE /orders/7 default")
	r.shows(second, "decisions --verdict deny", id, noGrant, "the server was not running")
	r.checkBounded(second)
}

// deniedUpgrade sends an upgrade request, which the proxy rejects with a 403 regardless of policy, and
// returns the decision ID.
func (r *recorded) deniedUpgrade() string {
	c, err := net.DialTimeout("tcp", r.web.At(xds.EgressPort), mesh.Patience)
	r.check(err)
	defer c.Close()
	r.check(c.SetDeadline(time.Now().Add(mesh.Patience)))
	_, err = io.WriteString(c, mesh.Request("GET", "orders.shop.mesh", "/", "Connection: upgrade", "Upgrade: websocket"))
	r.check(err)
	resp, err := http.ReadResponse(bufio.NewReader(c), nil)
	r.check(err)
	defer resp.Body.Close()
	return resp.Header.Get(xds.DecisionHeader)
}

// connections opens TCP connections from web and cart to orders, and from web to the partner. The connections
// stay open until the test ends.
func (r *recorded) connections() {
	echoes := func(c net.Conn, err error) bool {
		r.check(err)
		r.t.Cleanup(func() { c.Close() })
		r.check(c.SetDeadline(time.Now().Add(mesh.Patience)))
		if _, err = c.Write([]byte("x")); err == nil {
			_, err = c.Read(make([]byte, 1))
		}
		return err == nil
	}
	as := func(name string) *tls.Certificate { return r.Certificate("spiffe://shop.example/ns/shop/sa/" + name) }
	if !echoes(r.orders.Dial(5432, as("web"))) || echoes(r.orders.Dial(5432, as("cart"))) {
		r.t.Fatal("web cannot connect to the port db, or cart can")
	}
	r.Until("web reaches the partner", func() bool { return echoes(net.Dial("tcp", r.web.At(15432))) })
}

// checkEditors checks that an editor receives only the records of the editor's own namespaces.
func (r *recorded) checkEditors(toShop, toStore string) {
	key, csr := r.NewCSR()
	added := mesh.Retry(r.Mesh, "an editor", func() (*ztv1.AddAdminResponse, error) {
		return r.Admin().AddAdmin(r.t.Context(), &ztv1.AddAdminRequest{Name: "of-store", Role: "editor", Namespaces: []string{"store"}, Csr: csr})
	})
	x := must(client.NewContext(r.TrustDomain, []string{r.Servers[0].Addresses().Admin}, key, added.Chain, added.Roots))
	editor := must(client.New(x, client.Options{}))
	defer editor.Close()
	var ids []string
	r.Until("the editor gets an answer", func() bool {
		_, err := trafficread.EachDecision(r.t.Context(), &app.App{}, editor, &ztv1.ListDecisionsRequest{}, func(d *ztv1.DecisionRecord) error {
			ids = append(ids, d.Ids...)
			return nil
		})
		return err == nil
	})
	if slices.Contains(ids, toShop) || !slices.Contains(ids, toStore) {
		r.t.Errorf("the editor of store sees %q, want only %s", ids, toStore)
	}
}

// checkBounded checks that the records stay within the server's size limit when the proxy of orders reports
// more data than fits.
func (r *recorded) checkBounded(s *mesh.Server) {
	r.Until("the proxy reports again", func() bool {
		r.call("GET", "orders.shop.mesh/again", "")
		_, out, _ := r.ztctl(s, "decisions")
		return strings.Contains(out, "/again")
	})
	for range 2200 { // each path has about 600 bytes of incompressible data
		var path strings.Builder
		for range 38 {
			path.WriteString(rand.Text())
		}
		r.call("GET", "orders.shop.mesh/"+path.String(), "")
	}
	r.Until("records are removed", func() bool { return s.Metric("zt_records_evicted_total") > 0 })
	r.Until("the records take at most 1 MiB", func() bool {
		paths, err := filepath.Glob(filepath.Join(s.Dir, "decisions", "*"))
		r.check(err)
		var size int64
		for _, path := range paths {
			if info, err := os.Stat(path); err == nil { // the file may have been merged into another file
				size += info.Size()
			}
		}
		return len(paths) > 0 && size <= 1<<20
	})
	r.shows(s, "decisions --verdict deny", "shop/orders exceeded its reporting limit")
}
