//go:build components

package components_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// newReceiver runs the OpenTelemetry Collector's OTLP receiver on the ports 4317 and 4318 of an address. The files
// are a certificate and its key, or empty for a receiver without TLS.
func newReceiver(t *testing.T, address string, files ...string) *zttest.Process {
	t.Helper()
	p := start(t, "otlp", append([]string{address + ":4317", address + ":4318"}, files...)...)
	waitListening(t, address+":4317")
	waitListening(t, address+":4318")
	return p
}

// receivedSpans returns the attributes of each span that a receiver has accepted, including those of its resource.
func receivedSpans(t *testing.T, receiver *zttest.Process) (out []map[string]string) {
	t.Helper()
	type attributes struct {
		Attributes []struct {
			Key   string
			Value struct{ StringValue string }
		}
	}
	log, err := os.ReadFile(receiver.Log())
	check(t, err)
	for line := range strings.Lines(string(log)) {
		var batch struct {
			ResourceSpans []struct {
				Resource   attributes
				ScopeSpans []struct{ Spans []attributes }
			}
		}
		if json.Unmarshal([]byte(line), &batch) != nil {
			continue // the line is still being written
		}
		for _, r := range batch.ResourceSpans {
			for _, s := range r.ScopeSpans[0].Spans {
				span := map[string]string{}
				for _, a := range slices.Concat(r.Resource.Attributes, s.Attributes) {
					span[a.Key] = a.Value.StringValue
				}
				out = append(out, span)
			}
		}
	}
	return out
}

// selfSigned returns a certificate for otel.example and an IP address, and its key, as PEM.
func selfSigned(t *testing.T, address string) (certificate, key string) {
	t.Helper()
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), DNSNames: []string{"otel.example"}, IPAddresses: []net.IP{net.ParseIP(address)},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
	}
	template.Subject.CommonName = "otel"
	der, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	check(t, err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(private)
	check(t, err)
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})), string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}))
}

// hostsResolver resolves IP addresses and the listed names.
type hostsResolver map[string]string

func (h hostsResolver) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	if address, ok := h[host]; ok {
		host = address
	}
	addr, err := netip.ParseAddr(host)
	return []netip.Addr{addr}, err
}

func claimLoopback(t *testing.T) string {
	t.Helper()
	address, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	return address
}

// TestOTLPReceiver sends spans to the real receiver over every kind of connection.
func TestOTLPReceiver(t *testing.T) {
	t.Parallel()
	plainAt, secureAt := claimLoopback(t), claimLoopback(t)
	m := mesh.New(t, mesh.Config{Tune: func(c *controlplane.Config) {
		c.Resolution.Resolver = hostsResolver{"plain.example.": plainAt, "otel.example.": secureAt}
	}})
	ca, key := selfSigned(t, secureAt)
	plain, secure := newReceiver(t, plainAt), newReceiver(t, secureAt, file(t, "cert.pem", ca), file(t, "key.pem", key))
	document := func(kind, namespace, name, body string, args ...any) string {
		return fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: ", kind, namespace, name) + fmt.Sprintf(body, args...) + "\n"
	}
	m.Apply(document("Workload", "shop", "web", "{}") +
		document("Workload", "shop", "orders", "{serves: [{name: http, port: 8080, protocol: http, target: %q}]}", newApp(t, m)) +
		document("Grant", "shop", "reads", "{from: {workloads: [web]}, to: {services: [orders]}}") +
		document("Workload", "obs", "otel", `{serves: [{name: grpc, port: 4317, protocol: grpc, target: "%s:4317"},
  {name: http, port: 4318, protocol: http, target: "%[1]s:4318"}, {name: raw, port: 4319, protocol: tcp, target: "%[1]s:4317"}]}`, plainAt) +
		document("Grant", "obs", "spans", "{from: {anyWorkload: true}, to: {services: [otel], ports: [grpc, http, raw]}}"))
	m.Run("obs/otel")
	m.Run("shop/orders")
	web := newCaller(t, m, "shop/web")

	for i, url := range []string{
		"http://" + plainAt + ":4317", "https://otel.example:4317", "http://otel.obs.mesh", "https://" + secureAt + ":4317", "http://raw.otel.obs.mesh",
		"https://otel.example:4318", "http://plain.example:4318/v1/traces", "https://" + secureAt + ":4318", "http://otel.obs.mesh:4318",
	} { // the receivers alternate, so that no span can arrive through the previous collector
		receiver, trust := plain, ""
		if strings.HasPrefix(url, "https:") {
			receiver, trust = secure, fmt.Sprintf(", ca: %q", ca)
		}
		m.Apply(document("Mesh", "mesh", "mesh", "{trustDomain: shop.example, tracing: {collector: %q, samplePercent: 100%s}}", url, trust) +
			document("Exception", "mesh", "local", "{finding: reserved-address, subject: mesh, peers: [127.0.0.0/8], owner: o, reason: r, until: %s}", inOneHour()))
		if url == "https://otel.example:4318" { // the protocol changes, but open connections keep their listener
			web = newCaller(t, m, "shop/web")
		}
		path := fmt.Sprint("/", i)
		mesh.Until(t, "the client span and the server span reach "+url, func() bool {
			web.call("GET", path+"?token=secret", "")
			found := map[string]bool{}
			for _, s := range receivedSpans(t, receiver) {
				if s["http.url"] == "http://"+ordersHost+path && s["ztmesh.verdict"] == "allowed" &&
					s["ztmesh.caller"] == "spiffe://shop.example/ns/shop/sa/web" && s["ztmesh.callee"] == "spiffe://shop.example/ns/shop/sa/orders" {
					found[s["service.name"]+" "+s["ztmesh.grant"]] = true
				}
			}
			return found["shop/web "] && found["shop/orders shop/reads"]
		})
	}
	if slices.ContainsFunc(receivedSpans(t, plain), func(s map[string]string) bool { return s["service.name"] == "obs/otel" }) {
		t.Error("the collector's proxy created spans for the exports")
	}
}
