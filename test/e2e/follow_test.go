package e2e_test

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/federation"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// allowLoopback is an Exception that allows the servers to fetch trust bundles from loopback addresses.
const allowLoopback = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: loopback}
spec: {finding: reserved-address, subject: mesh, peers: [127.0.0.0/8], owner: o, reason: r, until: 2100-01-01T00:00:00Z}
`

// followed returns the federation entry with which another mesh follows m's trust bundle.
func followed(m *mesh.Mesh) string {
	return fmt.Sprintf("{trustDomain: %s, bundle: %q, endpoint: {url: \"https://%s/bundle.json\", spiffeID: \"spiffe://%[1]s/ns/mesh/sa/bundle\"}}",
		m.TrustDomain, identity.EncodePEM(m.Roots()), m.Servers[0].Addresses().Public)
}

// TestFollowedMeshes federates two meshes that fetch each other's trust bundles, and rotates the root of one
// of them. That mesh's workloads must be able to call the other mesh throughout. A third trust domain
// publishes a forged CA for one of the two meshes, which must be rejected.
func TestFollowedMeshes(t *testing.T) {
	t.Parallel()
	evil, forged := newForeignCA(t, "evil.example"), newForeignCA(t, "shop.example")
	td := spiffeid.RequireTrustDomainFromString("evil.example")
	h, err := federation.NewHandler(td, spiffebundle.FromX509Authorities(td, []*x509.Certificate{evil.root.Certificate(), forged.root.Certificate()}))
	check(t, err)
	publisher := httptest.NewTLSServer(h)
	t.Cleanup(publisher.Close)
	web := x509.NewCertPool()
	web.AddCert(publisher.Certificate())

	tune := func(c *controlplane.Config) {
		c.PublicListen = "127.0.0.1:0"
		c.Fetching = controlplane.Fetching{Roots: web, AtLeast: 100 * time.Millisecond, AtMost: 100 * time.Millisecond}
	}
	shop, ally := mesh.New(t, mesh.Config{Tune: tune}), mesh.New(t, mesh.Config{TrustDomain: "ally.example", Tune: tune})
	ally.Apply(strings.TrimPrefix(strings.Replace(fmt.Sprintf(meshDocument, ", federation: ["+followed(shop)+"]"), "trustDomain: shop.example", "trustDomain: ally.example", 1), "---\n") + allowLoopback)
	const partner = "spiffe://ally.example/ns/pay/sa/api"
	shop.Apply(fmt.Sprintf(bankSpec, shop.NewApp(), shop.NewTCPApp()) + grantTo("web", "http", "") +
		strings.Replace(grantTo("partner", "http", ""), "workloads: [partner]", `spiffeIDs: ["`+partner+`"]`, 1) +
		fmt.Sprintf(meshDocument, fmt.Sprintf(", federation: [%s, {trustDomain: evil.example, endpoint: {url: %q}}]", followed(ally), publisher.URL)) + allowLoopback)

	in := shop.Run("bank/ledger")
	get := func(as *tls.Certificate) mesh.Answer { return in.Raw(8080, as, mesh.Request("GET", ledger, "/")) }
	accepted := func(when string) {
		t.Helper()
		if a := get(ally.Certificate(partner)); a.Status != http.StatusOK {
			t.Errorf("%s: a workload of the ally gets %+v", when, a)
		}
	}
	shop.Until("the ledger answers the ally", func() bool { return get(ally.Certificate(partner)).Status == http.StatusOK })

	bundles := func(m *mesh.Mesh) map[string]*ztv1.FollowedBundle {
		out := map[string]*ztv1.FollowedBundle{}
		for _, b := range mesh.Retry(m, "the status", func() (*ztv1.GetStatusResponse, error) {
			return m.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{})
		}).Bundles {
			out[b.TrustDomain] = b
		}
		return out
	}
	shop.Until("the forged CA is refused", func() bool {
		return strings.Contains(bundles(shop)["evil.example"].GetError(), "has an unexpected SPIFFE ID, spiffe://shop.example")
	})
	for who, as := range map[string]*tls.Certificate{
		"our workload, signed by the forged CA": forged.certificate(t, "spiffe://shop.example/ns/bank/sa/web"),
		"our workload, signed by the ally":      ally.Certificate("spiffe://shop.example/ns/bank/sa/web"),
		"the ally's, signed by the forged CA":   forged.certificate(t, partner),
		"the ally's, signed by us":              shop.Certificate(partner),
	} {
		if a := get(as); a.Status != 0 {
			t.Errorf("%s: got %+v", who, a)
		}
	}

	// fetched waits until a mesh has fetched the other's bundle again.
	fetched := func(m *mesh.Mesh, other string) {
		t.Helper()
		began := time.Now().Add(time.Second).Truncate(time.Second)
		m.Until("the bundle of "+other+" is fetched", func() bool { return bundles(m)[other].GetFetched().AsTime().After(began) })
	}
	fetched(ally, "shop.example")
	change := func(step string) (signing string) {
		t.Helper()
		resp := mesh.Retry(ally, step, func() (*ztv1.ChangeCAResponse, error) {
			return ally.Admin().ChangeCA(t.Context(), &ztv1.ChangeCARequest{Step: step, Force: true, IdempotencyKey: step})
		})
		fetched(shop, "ally.example")
		accepted("after " + step)
		return resp.Roots[0].Id
	}
	change("prepare")
	root := change("activate")
	ally.Until("the new root has signed the intermediate", func() bool {
		resp, err := ally.Admin().RenewIntermediate(t.Context(), &ztv1.RenewIntermediateRequest{})
		return err == nil && resp.Intermediates[0].Root == root
	})
	accepted("by the new root")
	change("revoke")
}
