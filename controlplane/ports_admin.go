package controlplane

import (
	"crypto/tls"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/ca"
	"github.com/ztmesh/ztmesh/identity"
)

const (
	// namedLife is the lifetime of the admin port's certificate with host names.
	namedLife = 24 * time.Hour
	// maxInterfaceAddresses keeps that certificate small on a machine that has many addresses.
	maxInterfaceAddresses = 64
)

// adminTLS returns the TLS configuration of the admin port, which has two certificates.
//
// Programs such as curl need a certificate that names the host. The clients that package identity configures reject
// a certificate that has any name besides the SPIFFE ID, and released clients cannot be changed. One certificate
// therefore cannot serve both kinds of client, and the port selects a certificate for each handshake.
func (s *Server) adminTLS(l net.Listener) (*tls.Config, error) {
	trust := s.self.Trust()
	spiffe, err := identity.ServerConfig(trust)
	if err != nil {
		return nil, err
	}
	trust.Certificate = s.newNamedCertificate(l).get
	named, err := identity.ServerConfig(trust)
	if err != nil {
		return nil, err
	}
	config := spiffe.Clone()
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if mayBeMeshClient(hello) {
			return spiffe.GetConfigForClient(hello)
		}
		return named.GetConfigForClient(hello)
	}
	return config, nil
}

// mayBeMeshClient reports whether a handshake may come from identity.ClientConfig or identity.PinnedClientConfig. In
// every release, these offer only TLS 1.3 and do not support session resumption. General-purpose clients offer an
// older version or resumption. The result is not a security decision, because both certificates identify this server.
//
// SNI cannot distinguish the clients, because both kinds send it only for a host name. ALPN cannot either, because Go
// programs use client.TLSConfig with package net/http.
func mayBeMeshClient(hello *tls.ClientHelloInfo) bool {
	const pskKeyExchangeModes = 45 // RFC 8446 section 4.2.9
	return !slices.Contains(hello.SupportedVersions, tls.VersionTLS12) && !slices.Contains(hello.Extensions, pskKeyExchangeModes)
}

// namedCertificate provides the admin port's certificate with host names. The names come only from this server's own
// configuration and addresses, never from a client, a peer or the spec.
type namedCertificate struct {
	server   *Server
	listener net.Listener
	issued   meshCertificate

	mu      sync.Mutex
	omitted []string // the omitted names that were last logged
	failing bool     // whether the last call to get failed
}

// newNamedCertificate logs any omitted names at once, but leaves the signing to the first client that needs the names.
func (s *Server) newNamedCertificate(l net.Listener) *namedCertificate {
	n := &namedCertificate{server: s, listener: l}
	n.issued = meshCertificate{server: s, issue: func() (*identity.KeyPair, error) { return s.self.Authority.MakeNamedServer(n.hosts(), namedLife) }}
	n.hosts()
	return n
}

// get returns the certificate. While the server cannot sign, get returns the server's certificate without host names,
// so that clients that verify only the SPIFFE ID can still connect.
func (n *namedCertificate) get() (*tls.Certificate, error) {
	certificate, err := n.issued.get()
	n.mu.Lock()
	defer n.mu.Unlock()
	if err != nil && !n.failing {
		n.server.cfg.Logger.Warn("admin port certificate not issued; clients cannot verify this server's host name", "error", err)
	}
	if n.failing = err != nil; n.failing {
		return n.server.self.Current.Certificate()
	}
	return certificate, nil
}

// hosts returns the names and addresses for the certificate, and logs each change to the omitted ones. During a root
// rotation, a name must satisfy both roots, because a client may trust either one.
func (n *namedCertificate) hosts() []string {
	s := n.server
	hosts, omitted := ca.CertifiableHosts(s.adminHosts(n.listener), slices.Concat(s.self.Authority.Intermediate().Chain, s.self.Authority.Roots()))
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(omitted) > 0 && !slices.Equal(omitted, n.omitted) {
		s.cfg.Logger.Warn("names omitted from the admin port certificate; REST clients must use another name, which --admin-name can add",
			"omitted", omitted, "included", hosts)
	}
	n.omitted = omitted
	return hosts
}

// adminHosts returns the host names and IP addresses at which clients may reach the admin port.
func (s *Server) adminHosts(l net.Listener) []string {
	hosts := slices.Clone(s.cfg.AdminNames)
	for _, address := range []string{s.addresses.Admin, s.cfg.AdminListen, l.Addr().String()} {
		if host, _, _ := net.SplitHostPort(address); host != "" && !net.ParseIP(host).IsUnspecified() {
			hosts = append(hosts, host)
		}
	}
	ip := l.Addr().(*net.TCPAddr).IP
	if ip.IsLoopback() || ip.IsUnspecified() {
		hosts = append(hosts, "localhost")
	}
	if ip.IsUnspecified() {
		addresses, _ := net.InterfaceAddrs() // after an error, the other names still work
		for _, a := range addresses[:min(len(addresses), maxInterfaceAddresses)] {
			if prefix, ok := a.(*net.IPNet); ok && !prefix.IP.IsLinkLocalUnicast() {
				hosts = append(hosts, prefix.IP.String())
			}
		}
	}
	return hosts
}
