package agent

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/credentials"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/internal/net/webclient"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// CredentialStatus describes a credential that the proxy adds to requests. It does not contain the value.
type CredentialStatus struct {
	Credential string `json:"credential"` // namespace/name
	Version    uint64 `json:"version"`    // the version that the proxy uses, or 0 if it has no value
	// Expires is when the proxy stops using its current OAuth access token. It is omitted for other types.
	Expires time.Time `json:"expires,omitzero"`
	Problem string    `json:"problem,omitempty"` // why the proxy does not use the newest version, or why its tokens fail
	// TokensRevoked is true if the proxy's OAuth access tokens repeatedly work at first and are then rejected.
	TokensRevoked bool `json:"tokensRevoked,omitempty"`
}

// newCredentials returns the holder of the instance's credentials.
func (a *Agent) newCredentials() *credentials.Holder {
	return credentials.New(credentials.Config{
		Servers: a.reportServers, Preferred: func() string { return a.relay.Server() }, Connect: a.connect, Lifetime: a.svidLifetime,
		LastContact: a.lastContact, TokenClient: a.tokenClient, FlushCounts: a.flushCounts, Prepare: a.limitEnvoyLog, Logger: a.log,
	})
}

// lastContact returns the last time at which the instance is known to have reached a server.
func (a *Agent) lastContact() time.Time {
	if confirmed := a.relay.Confirmed(); !confirmed.IsZero() {
		return confirmed
	}
	return a.instance.Load().SVID.NotAfter().Add(-a.svidLifetime()) // the disk could not store the configuration
}

// credentialStatus returns the state of the credentials that the proxy needs.
func (a *Agent) credentialStatus() (out []CredentialStatus) {
	for _, s := range a.secrets.credentials.Status() {
		out = append(out, CredentialStatus(s))
	}
	return out
}

// flushCounts makes Envoy send its traffic counts, and gives them a moment to arrive.
func (a *Agent) flushCounts(ctx context.Context) error {
	const timeout, arrival = 2 * time.Second, 200 * time.Millisecond
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := a.eachEnvoy(func(envoy *envoyproc.Admin) error { return envoy.Flush(limited) }); err != nil {
		return err
	}
	return wait.Sleep(ctx, arrival)
}

// tokenClient returns the HTTP client for an OAuth token endpoint.
// The client presents no certificate, even if the Service has tls.clientCertificate.
func (a *Agent) tokenClient(c *ztv1.OAuthClient) (*http.Client, error) {
	roots := []byte(c.GetCa())
	if len(roots) == 0 {
		var err error
		if roots, err = os.ReadFile(a.cfg.PublicRoots); err != nil {
			return nil, fmt.Errorf("read the public roots: %w; set the agent's public-roots or the Credential's oauth.ca", err)
		}
	}
	o := webclient.Options{
		TLS:     &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: x509.NewCertPool()},
		Allowed: egressaddr.Parse(c.GetAllowedAddresses()), Forbidden: egressaddr.Parse(c.GetForbiddenAddresses()),
	}
	if !o.TLS.RootCAs.AppendCertsFromPEM(roots) {
		return nil, errors.New("there are no CA certificates with which to verify the token endpoint")
	}
	if c.GetProxyUrl() != "" {
		o.Proxy = &webclient.Proxy{URL: c.GetProxyUrl(), CA: c.GetProxyCa()}
		if login := string(c.GetProxyAuthorization()); login != "" {
			o.Proxy.Authorization = func() (string, error) { return login, nil }
		}
	}
	return webclient.New(o), nil
}
