package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

const (
	// publicHost is the gateway's only host, so a browser warns about only one certificate. Browsers and curl resolve
	// it to 127.0.0.1 without DNS.
	publicHost  = "shop.localhost"
	gatewayName = "shop/gateway"
	// The last bytes of the addresses of the website, the identity provider and the gateway's outbound port.
	websiteHost, providerHost, gatewayEgressHost = 31, 41, 42
)

// The provider's accounts. Only anna is in the group that the Grant names.
const (
	password     = "demo"
	accountsHint = `Log in as anna, who has access, or as ben, who does not. The password is "` + password + `".`
)

var accounts = []demoidp.User{
	{Name: "anna", Password: password, Email: "anna@demo.example", Groups: []string{"staff"}},
	{Name: "ben", Password: password, Email: "ben@demo.example", Groups: []string{"contractors"}},
}

// edge holds the gateway and the servers that belong to it.
type edge struct {
	gateway     *proxy // nil until the agent runs
	publicPort  string
	certificate *x509.Certificate
	sites       []*http.Server // the identity provider and the website
}

// publicURL returns the address of the website, without a path.
func (e *edge) publicURL() string { return "https://" + net.JoinHostPort(publicHost, e.publicPort) }

// startGateway publishes shop/web through a gateway with a login.
func (d *demo) startGateway(ctx context.Context) (err error) {
	d.step("Publish the web workload through a gateway with a login")
	d.say(`A gateway is the way into the mesh for people. An EdgeRoute sends a public host to a
service, and a Grant states who may use it. People log in at an OpenID provider.

`)
	if d.publicPort, err = freePort(); err != nil {
		return err
	}
	if err := errors.Join(d.startSites(), d.writeCertificate(), d.writeSpec("edge/provider.yaml"), d.writeSpec("edge/gateway.yaml")); err != nil {
		return err
	}
	if err := d.apply(ctx, "publish web for the staff"); err != nil {
		return err
	}
	if err := d.show(ctx, "ztctl", "credential", "set", "shop/site", "--cert", "site.pem", "--key", "site.key"); err != nil {
		return err
	}
	const short, token = "gateway", "gateway.token"
	if _, err := d.Command(ctx, "ztctl", "token", "create", "--workload", gatewayName, "--out", token); err != nil {
		return err
	}
	p := &proxy{
		name: gatewayName, agent: true, address: localhost, egress: d.block.At(gatewayEgressHost), dir: filepath.Join(d.Dir, short),
		flags: []string{"--drain-timeout", "0"}, // a stopping gateway otherwise waits for a load balancer
	}
	if err := d.startAgent(ctx, p, short, token, d.nodes()); err != nil {
		return err
	}
	d.gateway = p
	return d.awaitGateway(ctx)
}

// awaitGateway waits until the gateway can begin a login and can reach the website.
func (d *demo) awaitGateway(ctx context.Context) error {
	limit, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	err := d.gateway.Await(limit, "the provider's login form", func(context.Context) error {
		page, err := d.newBrowser(limit).Open(d.publicURL() + logintoken.LoginPath + "?/") // any other path would count as a denial
		if err == nil && !page.Asks("password") {
			err = fmt.Errorf("the browser arrived at %s", page)
		}
		return err
	})
	if err != nil {
		return err
	}
	return d.awaitPeers(ctx, d.gateway)
}

// freePort returns a port on 127.0.0.1 that is below the range from which the kernel picks the ports of outgoing
// connections. The port therefore stays free until the gateway binds it.
func freePort() (port string, err error) {
	for range 100 {
		port = strconv.Itoa(20000 + mathrand.IntN(10000))
		var l net.Listener
		if l, err = net.Listen("tcp", net.JoinHostPort(localhost, port)); err == nil {
			return port, l.Close()
		}
	}
	return "", fmt.Errorf("found no free port for the gateway: %w", err)
}

// startSites starts the identity provider and the application of shop/web.
func (d *demo) startSites() error {
	provider, err := demoidp.New(demoidp.Config{
		Issuer: "http://" + d.block.At(providerHost) + ":8080", Users: accounts, Hint: accountsHint,
		Clients: []demoidp.Client{{ID: "gateway", RedirectURLs: []string{d.publicURL() + logintoken.CallbackPath}}},
	})
	if err != nil {
		return err
	}
	for host, handler := range map[int]http.Handler{providerHost: provider, websiteHost: website()} {
		l, err := net.Listen("tcp", d.block.At(host)+":8080")
		if err != nil {
			return err
		}
		s := &http.Server{Handler: handler, ReadHeaderTimeout: callTimeout}
		go s.Serve(l)
		d.sites = append(d.sites, s)
	}
	return nil
}

// writeCertificate writes a self-signed certificate for publicHost to site.pem, and its key to site.key. The
// certificate is not a CA, so a person who trusts it trusts no other host.
func (d *demo) writeCertificate() error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "ztmesh demo"}, DNSNames: []string{publicHost},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(0, 0, 90),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return err
	}
	if d.certificate, err = x509.ParseCertificate(der); err != nil {
		return err
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	return errors.Join(
		os.WriteFile(filepath.Join(d.Dir, "site.pem"), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600),
		os.WriteFile(filepath.Join(d.Dir, "site.key"), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}), 0o600),
	)
}
