package api

import (
	"context"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const authorizeSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {serves: [{name: http, port: 8080, protocol: http}, {name: plain, port: 8081, protocol: http}, {name: db, port: 5432, protocol: tcp}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: reads}
spec: {from: {workloads: [orders]}, to: {services: [web], ports: [http], methods: [GET], paths: [/a]}, when: {headers: {x-env: [prod]}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: ends}
spec: {from: {workloads: [orders]}, to: {services: [web], ports: [db]}, until: 2040-01-01T00:00:00Z}
`

// TestAuthorize checks that Authorize returns the policy decision for the requested port of the calling
// instance's application, and reports which inputs the decision depends on.
func TestAuthorize(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	admin := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleAdmin, Name: "root"}, method: "test"})
	if _, err := f.Apply(admin, &ztv1.ApplyRequest{Files: files(authorizeSpec)}); err != nil {
		t.Fatal(err)
	}
	if _, err := f.Unblock(admin, &ztv1.UnblockRequest{Namespace: "shop", Name: "b"}); err != nil { // the fixture's Block on web
		t.Fatal(err)
	}
	revision := f.log.State().Revision()
	node := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleNode, Name: instanceID}, key: []byte("hash")})
	const orders = "spiffe://shop.example/ns/shop/sa/orders"
	prod, needs := map[string]string{"x-env": "prod"}, []string{"connection", "x-env"}
	for _, tt := range []struct {
		req     *ztv1.AuthorizeRequest
		reason  string // names the grant if the request is allowed
		headers []string
		timed   bool
	}{
		{&ztv1.AuthorizeRequest{Caller: orders, Port: 8080, Method: "GET", Path: "/a?b", Headers: prod}, "grant:shop/reads", needs, false},
		{&ztv1.AuthorizeRequest{Caller: orders, Port: 8080, Method: "GET", Path: "/a"}, "default", needs, false},
		{&ztv1.AuthorizeRequest{Caller: orders, Port: 8080, Method: "POST", Path: "/a", Headers: prod}, "default", needs, false},
		{&ztv1.AuthorizeRequest{Caller: "spiffe://shop.example/ns/shop/sa/web", Port: 8080, Method: "GET", Path: "/a", Headers: prod}, "default", needs, false},
		{&ztv1.AuthorizeRequest{Caller: "spiffe://other.example/x", Port: 8080, Method: "GET", Path: "/a", Headers: prod}, "transport", needs, false},
		{&ztv1.AuthorizeRequest{Caller: orders, Port: 8081, Method: "GET", Path: "/a"}, "default", nil, false},
		{&ztv1.AuthorizeRequest{Caller: orders, Port: 5432}, "grant:shop/ends", nil, true},
		{&ztv1.AuthorizeRequest{Caller: orders, Port: 8080, Headers: prod}, "form", needs, false},
		{&ztv1.AuthorizeRequest{Caller: orders, Port: 9999, Method: "GET", Path: "/a"}, "default", nil, false},
	} {
		tt.req.Revision = revision
		got, err := f.Authorize(node, tt.req)
		if err != nil {
			t.Errorf("%v: %v", tt.req, err)
			continue
		}
		allowed := tt.reason[0] == 'g'
		if got.Allowed != allowed || got.Reason != tt.reason || got.Timed != tt.timed || got.Revision != revision || !cmp.Equal(got.Headers, tt.headers) {
			t.Errorf("%v:\n%v, want %s, headers %v, timed %v", tt.req, got, tt.reason, tt.headers, tt.timed)
		}
	}
	_, err := f.Authorize(node, &ztv1.AuthorizeRequest{Caller: orders, Port: 8080, Revision: revision + 1})
	if st, _ := apierr.Status(err); st.Code() != codes.Unavailable {
		t.Errorf("by a server that is behind: %v", err)
	}
}

// TestAuthorizeGateway checks that a proxyless application denies a gateway's requests unless the server has verified
// their token, even under an anonymous grant.
func TestAuthorizeGateway(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	admin := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleAdmin, Name: "root"}, method: "test"})
	if _, err := f.Apply(admin, &ztv1.ApplyRequest{Files: files(authorizeSpec + `---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: shop, name: public}
spec: {listeners: [{host: shop.example, acme: true}], acme: {directory: "https://ca.example/dir"}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: public}
spec: {from: {gateways: [public], anonymous: true}, to: {services: [web], ports: [http, db]}}
`)}); err != nil {
		t.Fatal(err)
	}
	if _, err := f.Unblock(admin, &ztv1.UnblockRequest{Namespace: "shop", Name: "b"}); err != nil { // the fixture's Block on web
		t.Fatal(err)
	}
	node := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleNode, Name: instanceID}, key: []byte("hash")})
	for _, req := range []*ztv1.AuthorizeRequest{
		{Port: 8080, Method: "GET", Path: "/", Headers: map[string]string{"x-ztmesh-user": "a.b.c"}},
		{Port: 8080, Method: "GET", Path: "/"},
		{Port: 5432},
	} {
		req.Caller = "spiffe://shop.example/ns/shop/sa/public"
		if got, err := f.Authorize(node, req); err != nil || got.Allowed || got.Reason != "token" {
			t.Errorf("%v: got %v, %v", req, got, err)
		}
	}
}
