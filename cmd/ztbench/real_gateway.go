package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	gatewayHost = "app." + trustDomain
	gatewayPort = "8443"
	gatewayURL  = "https://" + gatewayHost + ":" + gatewayPort
)

var person = demoidp.User{Name: "anna", Password: "password", Email: "anna@" + trustDomain, Groups: []string{"staff"}}

// A gateway is an EdgeGateway in front of the callee, with its identity provider and one person.
type gateway struct {
	provider *httptest.Server
	pair     []byte         // the certificate and its key in PEM format
	clients  []*http.Client // one for each of gatewayInstances
	cookie   string         // of the person's current login
}

func newGateway() (*gateway, error) {
	g, roots := &gateway{}, x509.NewCertPool()
	var err error
	if g.pair, err = selfSigned(gatewayHost); err != nil {
		return nil, err
	}
	roots.AppendCertsFromPEM(g.pair)
	for _, i := range gatewayInstances {
		g.clients = append(g.clients, &http.Client{
			Timeout: defaultTimeout, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
			Transport: &http.Transport{
				TLSClientConfig: &tls.Config{RootCAs: roots},
				DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
					if address == net.JoinHostPort(gatewayHost, gatewayPort) {
						address = net.JoinHostPort(i.address(), gatewayPort)
					}
					return new(net.Dialer).DialContext(ctx, network, address)
				},
			},
		})
	}
	g.provider = httptest.NewUnstartedServer(nil)
	g.provider.Config.Handler, err = demoidp.New(demoidp.Config{
		Issuer: "http://" + g.provider.Listener.Addr().String(), Users: []demoidp.User{person},
		Clients: []demoidp.Client{{ID: "gateway", RedirectURLs: []string{gatewayURL + logintoken.CallbackPath}}},
	})
	if err != nil {
		return nil, errors.Join(err, g.provider.Listener.Close())
	}
	g.provider.Start()
	return g, nil
}

// selfSigned returns a certificate for a host, followed by its key, in PEM format.
func selfSigned(host string) ([]byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		DNSNames: []string{host}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(0, 0, 90),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	template.Subject.CommonName = host
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	return append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private})...), err
}

func (g *gateway) close() {
	g.provider.Close()
	for _, c := range g.clients {
		c.CloseIdleConnections()
	}
}

func (g *gateway) documents() string {
	global := func(name string) spec.Ref { return spec.Ref{Namespace: "mesh", Name: name} }
	const excepted = "subject: idp, owner: benchmark, reason: The provider runs on this machine., until: 2100-01-01T00:00:00Z}"
	return document("IdentityProvider", global("idp"), fmt.Sprintf(`{issuer: "%[1]s", audiences: [api], jwks: {uri: "%[1]s%[2]s"}, claims: [{name: groups, kind: list}]}`, g.provider.URL, demoidp.JWKS)) +
		document("Exception", global("idp-without-tls"), "{finding: plaintext-jwks, "+excepted) +
		document("Exception", global("idp-address"), "{finding: reserved-address, peers: [127.0.0.1/32], "+excepted) +
		document("EdgeGateway", gatewayName, fmt.Sprintf("{httpPort: 0, listeners: [{host: %[1]s, port: %[2]s, certificate: gateway}], login: {provider: idp, host: %[1]s, client: gateway}}", gatewayHost, gatewayPort)) +
		document("Credential", gatewayName, "{hosts: ["+gatewayHost+"], certificate: {}}") +
		document("EdgeRoute", callee, "{gateways: [gateway], hosts: ["+gatewayHost+"], rules: [{to: [{service: callee}]}]}") +
		document("Grant", callee, "{from: {gateways: [gateway], users: {provider: idp, claims: {groups: [staff]}}}, to: {services: [callee]}}")
}

func (g *gateway) setCertificate(ctx context.Context, m *mesh) error {
	_, err := m.admin.SetCredential(ctx, &ztv1.SetCredentialRequest{Credential: gatewayName.String(), Value: g.pair})
	return err
}

// logIn logs the person in unless there is a login, and checks that all instances accept the cookie.
func (g *gateway) logIn(ctx context.Context) error {
	if g.cookie == "" {
		b := &browser.Browser{Client: new(*g.clients[0])}
		b.Client.Jar, _ = cookiejar.New(nil) // never fails
		page, err := b.Login(gatewayURL+"/", browser.Account{User: person.Name, Password: person.Password})
		if err != nil {
			return err
		}
		if page.Status != http.StatusOK {
			return fmt.Errorf("the login ended at %s", page)
		}
		g.cookie = logintoken.Cookie + "=" + b.Cookies(gatewayURL)[logintoken.Cookie]
	}
	for _, c := range g.clients {
		if err := g.expect(ctx, c, http.MethodGet, "/", http.StatusOK); err != nil {
			return err
		}
	}
	return nil
}

// logOut logs the person out at the first instance, and waits until all instances deny a copy of the cookie. It repeats a
// logout that fails, as it can while a server is overloaded, and returns the number of such failures.
func (g *gateway) logOut(ctx context.Context) (failures int, err error) {
	defer func() { g.cookie = "" }()
	failures, err = g.await(ctx, g.clients[0], http.MethodPost, logintoken.LogoutPath, http.StatusSeeOther)
	for i := 0; i < len(g.clients) && err == nil; i++ {
		_, err = g.await(ctx, g.clients[i], http.MethodGet, "/", http.StatusUnauthorized)
	}
	return failures, err
}

// The await method repeats a request until the response has the given status, and returns the number of failed attempts.
func (g *gateway) await(ctx context.Context, c *http.Client, method, path string, status int) (failures int, err error) {
	for ; ; failures++ {
		if err = g.expect(ctx, c, method, path, status); err == nil || wait.Sleep(ctx, 20*time.Millisecond) != nil {
			return failures, err
		}
	}
}

// expect sends a request with the cookie, and returns an error unless the response has the given status.
func (g *gateway) expect(ctx context.Context, c *http.Client, method, path string, status int) error {
	req, err := http.NewRequestWithContext(ctx, method, gatewayURL+path, nil)
	if err != nil {
		return err
	}
	req.Header.Set("Cookie", g.cookie)
	resp, err := c.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode == status {
		return err
	}
	return fmt.Errorf("the gateway answered %s %s with %s, want %d", method, path, resp.Status, status)
}
