package agent_test

import (
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestPublicCertificates follows the certificates of a gateway from their first values to a restart without servers.
func TestPublicCertificates(t *testing.T) {
	t.Parallel()
	const wiki, shop = "wiki.corp.example", "shop.example"
	documents := func(hosts string) string {
		return credmesh.Gateway([]string{`host: "*.corp.example", certificate: wild`, "host: shop.example, certificate: shop"}, "", hosts) +
			credmesh.Document("Credential", "wild", `{hosts: ["*.corp.example"], certificate: {}}`) +
			credmesh.Document("Credential", "shop", "{hosts: [shop.example], certificate: {}}")
	}
	ca, m := webca.New(t), credmesh.New(t, "127.0.0.1", documents("[wiki.corp.example, shop.example]"))
	m.Agent.Envoy.LogLevel = "debug"
	stop := m.StartAgent()
	var keys []string
	// confirm returns when the server reports that the proxy uses a version, as "ztctl credential" does.
	confirm := func(name string, version uint64) {
		t.Helper()
		m.Until("the proxy confirms the certificate", func() bool {
			resp, _ := m.Admin().ListCredentials(t.Context(), &ztv1.ListCredentialsRequest{Namespace: "shop", Name: name})
			listed := resp.GetCredentials()
			return len(listed) == 1 && len(listed[0].Holders) == 1 && listed[0].Holders[0].Version == version && !listed[0].Holders[0].Unconfirmed
		})
	}
	set := func(name, host string) {
		t.Helper()
		chain, key := ca.IssuePEM(host)
		keys = append(keys, key)
		confirm(name, m.Set(name, chain+key))
	}
	applyAndConfirm := func(hosts string) {
		t.Helper()
		revision := m.Apply(documents(hosts)).Revision
		m.Until("the agent confirms the revision", func() bool { return m.Status()[0].EnforcedRevision >= revision })
	}
	wantRejected := func(host string) {
		t.Helper()
		m.Until("connections to "+host+" fail", func() bool {
			v, err := m.Visit(host, ca.PEM())
			if err == nil {
				v.Close()
			}
			return err != nil
		})
	}

	if c, codes := m.AwaitCertificate("wild", "missing"); !strings.Contains(c.Hint, "--cert") || !slices.Contains(codes, "certificate-missing") {
		t.Errorf("without a value, the status has %v and the warnings %v", c, codes)
	}
	chain, key := ca.IssuePEM(wiki)
	_, err := m.Admin().SetCredential(t.Context(), &ztv1.SetCredentialRequest{Credential: "shop/wild", Value: []byte(chain + key)})
	if !strings.Contains(status.Convert(err).Message(), "does not cover the host *.corp.example") {
		t.Errorf("a certificate for one host of a wildcard: %v", err)
	}
	set("wild", "*.corp.example")
	first := m.AwaitVisit(wiki, ca.PEM(), nil)
	wantRejected(shop)
	applyAndConfirm("[wiki.corp.example, shop.example, a.corp.example]") // a missing certificate delays nothing

	set("wild", "*.corp.example")
	renewed := m.AwaitVisit(wiki, ca.PEM(), first.Leaf()).Leaf()
	if c, _ := m.AwaitCertificate("wild", ""); !c.NotAfter.AsTime().Equal(renewed.NotAfter) || c.Issuer != renewed.Issuer.String() {
		t.Errorf("the status has %v", c)
	}
	set("shop", shop)
	open := m.AwaitVisit(shop, ca.PEM(), nil)
	mesh.Retry(m.Mesh, "erase the value", func() (*ztv1.UnsetCredentialResponse, error) {
		return m.Admin().UnsetCredential(t.Context(), &ztv1.UnsetCredentialRequest{Credential: "shop/shop"})
	})
	confirm("shop", 0)
	wantRejected(shop)
	applyAndConfirm("[wiki.corp.example, shop.example]") // the open connection keeps Envoy subscribed to the erased secret
	set("shop", shop)
	m.AwaitVisit(shop, ca.PEM(), open.Leaf())
	check(t, first.Request())

	agentStatus := waitStored(t, m.Agent)
	admin := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", agentStatus.AdminSocket)
	}}}
	dump := must(admin.Get("http://envoy/config_dump"))(t)
	places := map[string]string{"Envoy's dump": string(must(io.ReadAll(dump.Body))(t))}
	places["the status"] = fmt.Sprint(m.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{}))
	check(t, dump.Body.Close())

	m.Servers[0].Stop()
	stop()
	m.Agent.Envoy.LogLevel = ""
	m.StartAgent()
	if !m.AwaitVisit(wiki, ca.PEM(), nil).Leaf().Equal(renewed) {
		t.Error("after the restart, the gateway presents an outdated certificate")
	}
	m.AwaitVisit(shop, ca.PEM(), open.Leaf())

	places["the agent's log"], places["the server's log"] = m.AgentLog.String(), m.Log.String()
	for place, text := range places {
		for _, key := range keys {
			// The second line of the body is unique to the key.
			if strings.Contains(text, strings.Split(key, "\n")[2]) || strings.Contains(text, base64.StdEncoding.EncodeToString([]byte(key))) {
				t.Errorf("%s contains a private key", place)
			}
		}
	}
}
