package controlplane_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	"slices"
	"strings"
	"testing"
	"time"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// TestClientCertificateOverADS checks that only a proxy without an agent gets a client certificate on its configuration
// stream, and only while it may call the service.
func TestClientCertificateOverADS(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 1)
	all := strings.Replace(payShop(443), "credential: pay", "tls: {clientCertificate: pay}", 1) + payGrant +
		document("Credential", "shop", "pay", "{hosts: [api.pay.example], clientCertificate: {}}")
	c.Submit(all)
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	c.check(err)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotBefore: time.Now().Add(-24 * time.Hour), NotAfter: time.Now().Add(time.Hour)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	c.check(err)
	der, err := x509.MarshalPKCS8PrivateKey(private)
	c.check(err)
	key := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
	c.setValue("shop/pay", string(slices.Concat(key, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}))))
	if got := c.credentialWarningCodes(); got != "credential-expiring" {
		t.Errorf("the status of a certificate in its last hour: got the warning %q, want credential-expiring", got)
	}

	docs, _ := spec.Parse([]spec.File{{Content: []byte(all)}})
	use, _ := policy.New(trustDomain, docs).ClientCertificateUse(spec.Ref{Namespace: "shop", Name: "pay"})
	resource, _ := xds.ClientCertificateSecrets(xds.CredentialSecretName("shop/pay", use.Token), "", nil)
	subscribe := func(in *mesh.Instance) (nextHasKey func() bool) {
		client, err := adsclient.Open(c.ctx(), c.Servers[0].Dial(in.Address, in.Node), in.ID)
		c.check(err)
		c.check(client.Subscribe(xds.SecretType, resource.Name))
		return func() bool {
			resp, err := client.Recv() // fails when the stream's context expires
			c.check(err)
			c.check(client.Ack(resp))
			secret := &tlsv3.Secret{}
			for _, r := range resp.Resources {
				c.check(r.Resource.UnmarshalTo(secret))
			}
			return bytes.Equal(secret.GetTlsCertificate().GetPrivateKey().GetInlineBytes(), key)
		}
	}
	nextHasKey := subscribe(c.Enrol("shop/web"))
	for !nextHasKey() {
		t.Log("waiting for the key")
	}
	for _, in := range []*mesh.Instance{c.Enrol("shop/batch"), c.EnrolAgent("shop/web")} {
		if subscribe(in)() {
			t.Errorf("an instance of %s got the key", in.Workload)
		}
	}
	c.Submit(all + document("Block", "shop", "b", "{services: [pay], reason: r}"))
	for nextHasKey() {
		t.Log("waiting for the withdrawal of the key")
	}
}
