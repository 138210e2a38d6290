//go:build linux

package edge_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net"
	"path/filepath"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// baselineEnvoy is the static configuration of both hand-written proxies. All other settings are Envoy's defaults.
const baselineEnvoy = `
admin: {address: {pipe: {path: $ADMIN}}}
static_resources:
  listeners:
  - address: {socket_address: {address: $ADDRESS, port_value: 8443}}
    filter_chains:
    - transport_socket: $DOWNSTREAM
      filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: ingress_http
          access_log:
          - name: envoy.access_loggers.stdout
            typed_config: {"@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StdoutAccessLog}
          http_filters: [$JWT {name: router, typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}]
          route_config:
            virtual_hosts:
            - {name: all, domains: ["*"], routes: [{match: {prefix: /}, route: {cluster: next}}]}
  clusters:
  - name: next
    load_assignment:
      cluster_name: next
      endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: $HOST, port_value: $PORT}}}}]}]
    transport_socket: $UPSTREAM
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {$PROTOCOL: {}}
`

// baselineJWT requires a JWT in the login cookie or in the Authorization header, and forwards it to the application.
const baselineJWT = `{name: jwt, typed_config: {
  "@type": type.googleapis.com/envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication,
  providers: {corp: {issuer: %q, audiences: [api], local_jwks: {inline_string: %q}, forward: true, jwt_cache_config: %s,
    from_cookies: [` + logintoken.Cookie + `], from_headers: [{name: Authorization, value_prefix: "Bearer "}]}},
  rules: [{match: {prefix: /}, requires: {provider_name: corp}}]}},`

// baseline starts a hand-written gateway, and a proxy without any filter in front of the application.
func (d *bed) baseline(cached bool) site {
	d.b.Helper()
	cache := "null"
	if cached {
		cache = "{}"
	}
	jwt := strings.ReplaceAll(fmt.Sprintf(baselineJWT, d.Provider.Issuer(), d.Provider.Keys(), cache), "\n", "")
	public := d.CA.Issue("*.corp.example")
	host, port, err := net.SplitHostPort(d.app)
	d.check(err)
	callee := d.static("$JWT", "", "$HOST", host, "$PORT", port, "$PROTOCOL", "http_protocol_options",
		"$DOWNSTREAM", d.tlsContext("Downstream", d.Certificate("spiffe://shop.example/callee"), true), "$UPSTREAM", "null")
	gateway := d.static("$JWT", jwt, "$HOST", callee.address, "$PORT", "8443", "$PROTOCOL", "http2_protocol_options",
		"$DOWNSTREAM", d.tlsContext("Downstream", &public, false), "$UPSTREAM", d.tlsContext("Upstream", d.Certificate("spiffe://shop.example/gateway"), true))
	return site{"wiki.corp.example", gateway, callee}
}

// static starts Envoy with baselineEnvoy and the given pairs of placeholders and values.
func (d *bed) static(values ...string) proxy {
	d.b.Helper()
	dir, address := mesh.ShortDir(d.b), d.Loopback()
	admin := filepath.Join(dir, "admin")
	var config map[string]any
	d.check(yaml.Unmarshal([]byte(strings.NewReplacer(append(values, "$ADMIN", admin, "$ADDRESS", address)...).Replace(baselineEnvoy)), &config))
	boot, err := json.Marshal(config)
	d.check(err)
	process, err := envoy.Start(envoy.Config{Bootstrap: boot, Dir: dir, Admin: admin})
	d.check(err)
	d.b.Cleanup(func() { d.check(process.Stop(mesh.Patience)) })
	ctx, cancel := context.WithTimeout(d.b.Context(), mesh.Patience)
	defer cancel()
	d.check(process.Ready(ctx))
	return proxy{address, process.PID(), process.Admin}
}

// tlsContext returns the transport socket for one side of a connection.
func (d *bed) tlsContext(side string, own *tls.Certificate, mutual bool) string {
	d.b.Helper()
	inline := func(text []byte) map[string]string { return map[string]string{"inline_string": string(text)} }
	var chain []byte
	for _, der := range own.Certificate {
		chain = append(chain, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	common := map[string]any{
		"alpn_protocols":   []string{"h2", "http/1.1"},
		"tls_certificates": []any{map[string]any{"certificate_chain": inline(chain), "private_key": inline(d.keyPEM(own))}},
	}
	config := map[string]any{"@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3." + side + "TlsContext", "common_tls_context": common}
	if mutual {
		common["validation_context"] = map[string]any{"trusted_ca": inline(identity.EncodePEM(d.Roots()))}
	}
	if side == "Downstream" {
		config["require_client_certificate"] = mutual
	}
	text, err := json.Marshal(map[string]any{"name": "envoy.transport_sockets.tls", "typed_config": config})
	d.check(err)
	return string(text)
}

func (d *bed) keyPEM(c *tls.Certificate) []byte {
	d.b.Helper()
	if key, ok := c.PrivateKey.(identity.PrivateKey); ok {
		text, err := key.PEM()
		d.check(err)
		return text.Reveal()
	}
	der, err := x509.MarshalPKCS8PrivateKey(c.PrivateKey)
	d.check(err)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
}
