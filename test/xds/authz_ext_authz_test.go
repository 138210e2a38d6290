package xds_test

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// authorizer is a fake external authorizer with a configurable response. It records the requests that it
// receives.
type authorizer struct {
	authv3.UnimplementedAuthorizationServer
	server *grpc.Server

	mu     sync.Mutex // guards the fields below
	answer *authv3.CheckResponse
	asked  []*authv3.AttributeContext
	hang   bool
}

func newAuthorizer(t *testing.T) (a *authorizer, target string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	a = &authorizer{server: grpc.NewServer()}
	authv3.RegisterAuthorizationServer(a.server, a)
	done := make(chan struct{})
	go func() { defer close(done); _ = a.server.Serve(l) }()
	t.Cleanup(func() { a.server.Stop(); <-done })
	return a, l.Addr().String()
}

func (a *authorizer) Check(ctx context.Context, r *authv3.CheckRequest) (*authv3.CheckResponse, error) {
	a.mu.Lock()
	a.asked = append(a.asked, r.GetAttributes())
	answer, hang := a.answer, a.hang
	a.mu.Unlock()
	if hang {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return answer, nil
}

// set changes the response and clears the recorded requests.
func (a *authorizer) set(answer *authv3.CheckResponse, hang bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.answer, a.hang, a.asked = answer, hang, nil
}

func (a *authorizer) requests() []*authv3.AttributeContext {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.asked
}

// allowResponse returns an OK response that sets the given headers and removes the header named remove.
func allowResponse(remove string, headers ...string) *authv3.CheckResponse {
	ok := &authv3.OkHttpResponse{}
	if remove != "" {
		ok.HeadersToRemove = []string{remove}
	}
	for i := 0; i < len(headers); i += 2 {
		ok.Headers = append(ok.Headers, &corev3.HeaderValueOption{
			Header:       &corev3.HeaderValue{Key: headers[i], Value: headers[i+1]},
			AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
		})
	}
	return &authv3.CheckResponse{Status: &status.Status{Code: int32(codes.OK)}, HttpResponse: &authv3.CheckResponse_OkResponse{OkResponse: ok}}
}

func denyResponse() *authv3.CheckResponse {
	return &authv3.CheckResponse{
		Status: &status.Status{Code: int32(codes.PermissionDenied)},
		HttpResponse: &authv3.CheckResponse_DeniedResponse{DeniedResponse: &authv3.DeniedHttpResponse{
			Status: &typev3.HttpStatus{Code: typev3.StatusCode_Forbidden},
		}},
	}
}

// TestAuthorizer checks that an external authorizer can only restrict access further, and that any response
// other than OK denies the request.
func TestAuthorizer(t *testing.T) {
	a, target := newAuthorizer(t)
	conf := xdstest.TokenConfig(newEcho(t), xds.Provider{}, xds.Provider{})
	conf.Providers = nil
	conf.Inbound[0].Rules[0].Methods = []string{"GET", "POST"}
	conf.Authorizer = &xds.Authorizer{Target: target, Timeout: 10 * time.Second, MaxBodyBytes: 16, Headers: []string{"x-decided", "x-why"}}
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), conf)
	svid := p.svid(t, id("shop/web"))
	ask := func(request string) answer { return orders.raw(8080, svid, request) }
	request := get("GET", xdstest.OrdersHost, "/a")

	for name, tt := range map[string]struct {
		answer *authv3.CheckResponse
		allow  bool
	}{
		"OK":                              {allowResponse(""), true},
		"OK, setting declared headers":    {allowResponse("", "x-decided", "by me", "x-why", "so"), true},
		"OK, removing a declared header":  {allowResponse("x-decided"), true},
		"denial":                          {denyResponse(), false},
		"empty response":                  {&authv3.CheckResponse{}, true}, // a missing status is 0, which means OK
		"denial with an OK for HTTP":      {&authv3.CheckResponse{Status: &status.Status{Code: int32(codes.PermissionDenied)}, HttpResponse: allowResponse("").HttpResponse}, false},
		"another path":                    {allowResponse("", ":path", "/admin"), false},
		"another method":                  {allowResponse("", ":method", "DELETE"), false},
		"another authority":               {allowResponse("", ":authority", "other.shop.mesh"), false},
		"another scheme":                  {allowResponse("", ":scheme", "http"), false},
		"another host":                    {allowResponse("", "host", "other.shop.mesh"), false},
		"undeclared header":               {allowResponse("", "x-other", "1"), false},
		"undeclared, similar header":      {allowResponse("", "x-decided-too", "1"), false},
		"header of the proxy":             {allowResponse("", "x-envoy-original-path", "/admin"), false},
		"identity header":                 {allowResponse("", "x-forwarded-client-cert", "URI="+id("shop/admin")), false},
		"line break in a declared header": {allowResponse("", "x-decided", "a\r\nX-Admin: 1"), false},
		"removing the identity header":    {allowResponse("x-forwarded-client-cert"), false},
		"removing the path":               {allowResponse(":path"), false},
	} {
		a.set(tt.answer, false)
		got := ask(request)
		if (got.status == 200) != tt.allow || !tt.allow && got.status < 400 {
			t.Errorf("%s: %+v", name, got)
		}
		if strings.Contains(got.body, "X-Admin") || tt.allow && !strings.HasPrefix(got.body, "GET /a host="+xdstest.OrdersHost) {
			t.Errorf("%s: the application got %q", name, got.body)
		}
		if !tt.allow && got.status == 403 && !strings.HasPrefix(got.reason, "ext_authz") {
			t.Errorf("%s: the reason is %q", name, got.reason)
		}
	}

	// An authorizer can choose the status of its denial, but not the decision ID.
	redirect := denyResponse()
	redirect.GetDeniedResponse().Status.Code = typev3.StatusCode_Found
	redirect.GetDeniedResponse().Headers = allowResponse("", xds.DecisionHeader, "forged").GetOkResponse().Headers
	a.set(redirect, false)
	if got := ask(request); got.status != 302 || len(got.header.Values(xds.DecisionHeader)) != 1 || got.header.Get(xds.DecisionHeader) == "forged" {
		t.Errorf("a denial with an id of its own: %+v", got)
	}

	// Check the content of the authorizer's requests, and that it is called only for requests that a rule
	// allows.
	a.set(allowResponse("", "x-decided", "by me"), false)
	if got := ask(get("DELETE", xdstest.OrdersHost, "/a")); got.status != 403 || len(a.requests()) > 0 {
		t.Errorf("without a grant: %+v, and the authorizer was asked %d times", got, len(a.requests()))
	}
	post := "POST /a HTTP/1.1\r\nHost: " + xdstest.OrdersHost + "\r\nX-Decided: forged\r\nContent-Length: 5\r\n\r\nhello"
	if got := ask(post); got.status != 200 || got.receivedHeader("X-Decided") != "by me" {
		t.Errorf("with a body: %+v", got)
	}
	asked := a.requests()
	if len(asked) != 1 {
		t.Fatalf("the authorizer was asked %d times, want 1", len(asked))
	}
	if q := asked[0]; q.GetSource().GetPrincipal() != id("shop/web") || q.GetDestination().GetPrincipal() != id("shop/orders") ||
		string(q.GetRequest().GetHttp().GetRawBody()) != "hello" {
		t.Errorf("the authorizer was asked %v", q)
	}
	a.set(allowResponse(""), false)
	long := "POST /a HTTP/1.1\r\nHost: " + xdstest.OrdersHost + "\r\nContent-Length: 17\r\n\r\n" + strings.Repeat("x", 17)
	if got := ask(long); got.status != 413 || len(a.requests()) > 0 {
		t.Errorf("a longer body: %+v", got)
	}

	// Shorten the timeout only for the request that must time out.
	setTimeout := func(d time.Duration) {
		conf.Authorizer.Timeout = d
		orders.apply(orders.build(conf).Get(xds.ExtensionType, xds.AuthorizerName("shop/orders", "http")))
	}
	setTimeout(time.Second)
	a.set(allowResponse(""), true)
	if got := ask(request); got.status != 403 {
		t.Errorf("the authorizer does not respond: %+v", got)
	}
	setTimeout(10 * time.Second)
	a.set(allowResponse(""), false)
	if got := ask(request); got.status != 200 {
		t.Errorf("the authorizer responds again: %+v", got)
	}
	a.server.Stop()
	if got := ask(request); got.status != 403 || !strings.HasPrefix(got.reason, "ext_authz") {
		t.Errorf("the authorizer is down: %+v", got)
	}
}
