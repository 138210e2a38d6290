package why_test

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// newOutbound returns a fleet that routes by address, in which shop/web may call several kinds of external services.
func newOutbound(t *testing.T) *fleet {
	f := newFleet(t)
	f.call.Index = f.call.Index.WithDefaultRouting(spec.RoutingAddress)
	f.put("Service", "files", `external: {hosts: ["*.files.example"], ports: [443, 8443], tls: {passthrough: true}}`)
	f.put("Service", "lab", `external: {addresses: [192.0.2.0/24], port: 22, tls: {passthrough: true}}`)
	f.put("Service", "sql", `external: {hosts: [sql.example], port: 5432, protocol: tcp}`)
	f.put("Grant", "outside", `from: {workloads: [web]}, to: {services: [files, lab, sql]}`)
	for _, name := range []string{"web", "jobs"} {
		f.proxies[name][0].Intercepts, f.proxies[name][0].Transparent = true, true
	}
	f.readings["web1"].Clusters = append(f.readings["web1"].Clusters,
		&ztv1.ClusterReading{Name: "ext/shop/sql/sql.example", Hosts: []*ztv1.HostReading{{Address: "192.0.2.2:5432"}}})
	return f
}

// wantCheck checks that the diagnosis of a call has a check with the given state and text.
func (f *fleet) wantCheck(t *testing.T, caller, request, state, text string) {
	t.Helper()
	f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: caller}, Request: request}
	got, err := why.Follow(f.call)
	if err != nil {
		t.Fatal(err)
	}
	if got.Ok != (state != "wrong") || !slices.ContainsFunc(got.Checks, func(c *ztv1.WayCheck) bool {
		return c.State == state && strings.Contains(c.Message+"; "+c.Hint, text)
	}) {
		t.Errorf("%s: got %v, want a check that is %s and contains %q", request, got.Checks, state, text)
	}
}

// TestExternalRoutes checks whether calls by real names are reported as intercepted, passed or refused.
func TestExternalRoutes(t *testing.T) {
	refuse := func(f *fleet) { f.put("Workload", "web", "intercept: all, otherDestinations: refuse") }
	byName := func(f *fleet) { f.call.Index = f.call.Index.WithDefaultRouting(spec.RoutingName) }
	terminate := func(can bool) func(*fleet) {
		return func(f *fleet) {
			f.put("Workload", "web", "instanceCA: {}, terminateTLS: [stripe, files]")
			f.proxies["web"][0].TerminatesTls = can
		}
	}
	old := func(f *fleet) { refuse(f); f.proxies["web"][0].Transparent = false }
	for _, tt := range []struct {
		caller, request string
		spoil           func(*fleet)
		state, text     string
	}{
		{"web", "https://a.files.example/", nil, "ok", "selects the external service shop/files, and the proxy forwards the connection"},
		{"web", "http://api.stripe.example/v1", nil, "ok", "authorizes each request and adds TLS"},
		{"web", "ssh://192.0.2.7", nil, "ok", "selects the external service shop/lab"},
		{"web", "TCP sql", nil, "ok", "can connect to sql.example on port 5432"},
		{"web", "https://api.stripe.example/", nil, "wrong", "not-inspectable"},
		{"web", "https://api.stripe.example/v1", terminate(true), "ok", "the proxy terminates TLS"},
		{"web", "https://api.stripe.example/v1", terminate(false), "wrong", "cannot terminate TLS"},
		{"web", "https://a.files.example/", terminate(false), "ok", "allowed by"},
		{"jobs", "https://a.files.example/", nil, "wrong", "no grant allows the call"},
		{"web", "https://other.example/", nil, "unknown", "neither routes nor denies"},
		{"web", "https://other.example/", refuse, "wrong", "ztctl suggest --denied -n shop"},
		{"web", "https://a.files.example:9443/", refuse, "wrong", "shop/files does not list port 9443"},
		{"web", "https://a.files.example/", byName, "unknown", "because the mesh routes by name"},
		{"web", "https://a.files.example/", old, "wrong", "agent is too old"},
	} {
		f := newOutbound(t)
		if tt.spoil != nil {
			tt.spoil(f)
		}
		f.wantCheck(t, tt.caller, tt.request, tt.state, tt.text)
	}
}

// TestConnectFailures checks the cause that is reported for each failure, as Envoy describes it.
func TestConnectFailures(t *testing.T) {
	const (
		tls    = "UF TLS_error:|268435581:SSL_routines:OPENSSL_internal:"
		verify = tls + "CERTIFICATE_VERIFY_FAILED:verify_cert_failed:_"
		x509   = verify + "X509_verify_cert:_certificate_verification_error_at_depth_0:_"
	)
	for detail, text := range map[string]string{
		verify + "SAN_matcher,_certificate_SANs_are_[b.test]:TLS_error_end": "not valid for the name sql.example but for b.test",
		x509 + "certificate_has_expired:TLS_error_end":                      "has expired",
		x509 + "self_signed_certificate:TLS_error_end":                      "unknown CA",
		x509 + "unable_to_get_local_issuer_certificate:TLS_error_end":       "set tls.ca",
		tls + "SSLV3_ALERT_HANDSHAKE_FAILURE":                               "TLS 1.2 or later",
		tls + "WRONG_VERSION_NUMBER:TLS_error_end":                          "did not respond with TLS",
		"UF,URX ": "as PostgreSQL and MySQL do, set tls.passthrough",
		"UF,URX delayed_connect_error:_Connection_refused": "the connection was refused",
		"UF,URX connection_timeout":                        "timed out",
		"UH ":                                              "no address",
	} {
		f := newOutbound(t)
		failure := &ztv1.ConnectFailure{Server: "sql.example", Detail: detail, Last: timestamppb.New(now), Count: 3}
		f.readings["web1"].Clusters = append(f.readings["web1"].Clusters,
			&ztv1.ClusterReading{Name: xds.FailureQuery{Service: "shop/sql"}.Reading(), Failure: failure})
		f.wantCheck(t, "web", "TCP sql", "wrong", text)
		failure.Server = "former.example"
		f.wantCheck(t, "web", "TCP sql", "ok", "reports no failed connection")
	}
}

// TestGatewayAndCredential checks the problems that lie between the caller's proxy and an external service.
func TestGatewayAndCredential(t *testing.T) {
	const call = "http://pay.example/"
	f := newOutbound(t)
	f.put("EdgeGateway", "out", "egress: {}")
	f.put("Credential", "key", "hosts: [pay.example], header: {name: x-api-key}")
	f.put("Service", "pay", "external: {hosts: [pay.example], port: 443, credential: key, via: out}")
	f.put("Grant", "pays", "from: {workloads: [web]}, to: {services: [pay]}")
	status := &ztv1.CredentialStatus{Version: 1}
	f.call.Credential = func(spec.Ref) *ztv1.CredentialStatus { return status }
	f.wantCheck(t, "web", call, "wrong", "shop/out has no proxy")

	f.proxies["out"] = []*why.Instance{f.instance("out", "out1")}
	f.readings["web1"].Clusters = append(f.readings["web1"].Clusters,
		&ztv1.ClusterReading{Name: xds.GatewayCluster("shop/pay", "shop/out", false), Hosts: []*ztv1.HostReading{{Address: "10.0.0.7:15443"}}})
	f.wantCheck(t, "web", call, "ok", "can reach the gateway shop/out")

	status.Holders = []*ztv1.CredentialHolder{{Instance: "out1", Problem: "invalid_client"}}
	f.wantCheck(t, "web", call, "wrong", "cannot use the Credential shop/key: invalid_client")
	status.Version, status.Holders = 0, nil
	f.wantCheck(t, "web", call, "wrong", "ztctl credential set shop/key")

	status.Version = 1
	f.readings["out1"].Clusters = []*ztv1.ClusterReading{{
		Name:    xds.FailureQuery{Service: "shop/pay", Host: "pay.example", Requests: true}.Reading(),
		Failure: &ztv1.ConnectFailure{Server: "pay.example", Detail: "UF TLS_error:certificate_has_expired", Last: timestamppb.New(now), Count: 1},
	}}
	f.wantCheck(t, "web", call, "wrong", "the proxy of shop/out (instance out1) cannot connect to pay.example:443")
}

// TestPortRanges checks the calls to ports in and outside a range, and the calls of an agent that predates ranges.
func TestPortRanges(t *testing.T) {
	f := newOutbound(t)
	f.put("Workload", "web", "intercept: all, otherDestinations: refuse")
	f.put("Service", "sql", `external: {hosts: [sql.example], port: 5432, portRanges: [50000-50100]}`)
	f.wantCheck(t, "web", "TCP sql.example:50042", "wrong", "its agent is too old")
	f.wantCheck(t, "web", "TCP sql.example:5432", "ok", "selects the external service shop/sql")
	f.proxies["web"][0].PortRanges = true
	f.wantCheck(t, "web", "TCP sql.example:50042", "ok", "selects the external service shop/sql")
	f.wantCheck(t, "web", "TCP sql.example:50101", "wrong", "which are 5432, 50000-50100")
}
