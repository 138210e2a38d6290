//go:build components

package edge_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/idptest"
)

const paySecret = "pay-secret"

// externalAPI is a server outside the mesh, which wiki/wiki calls with an OAuth credential.
type externalAPI struct {
	provider *demoidp.Provider
	expires  atomic.Int64 // the expiration of the last token that the API received, in Unix seconds
}

// startExternalAPI also adds the API's documents.
func (w world) startExternalAPI() *externalAPI {
	e := &externalAPI{provider: idptest.Start(w.t, w.CA, demoidp.Config{TokenLifetime: 4 * time.Second, Clients: []demoidp.Client{{ID: "wiki", Secret: paySecret}}})}
	server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		claims, err := e.provider.Verify(strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "))
		if err != nil {
			w.t.Errorf("the external API received a request without its token: %v", err)
		}
		expires, _ := claims["exp"].(float64)
		e.expires.Store(int64(expires))
	}))
	w.t.Cleanup(server.Close)
	port := server.URL[strings.LastIndex(server.URL, ":")+1:]
	w.Documents["Credential wiki/pay"] = fmt.Sprintf("{hosts: [localhost], oauth: {tokenURL: %q, clientID: wiki, ca: %q}}", e.provider.URL(demoidp.Token), w.CA.PEM())
	w.Documents["Service wiki/pay"] = "{external: {hosts: [localhost], port: " + port + ", tls: {disabled: true}, credential: pay}}"
	w.Documents["Grant wiki/pay"] = "{from: {workloads: [wiki]}, to: {services: [pay], methods: [GET]}}"
	w.Documents["Exception wiki/pay"] = edgefleet.Loopback("pay")
	w.Documents["Exception wiki/plaintext"] = "{finding: plaintext-egress, subject: pay, owner: tests, reason: test, until: 2040-01-01T00:00:00Z}"
	return e
}

// callExternalAPI calls the API through the proxy of wiki/wiki.
func (w world) callExternalAPI() error {
	return fleet.Get(w.Context(), w.Network.Client(), w.callee.Egress, "localhost", "/")
}

// awaitMissingCredential waits until the proxy rejects the calls to the API.
func (w world) awaitMissingCredential() {
	w.t.Helper()
	w.Await("status 503 for a missing credential", func() error {
		if err := w.callExternalAPI(); err == nil || !strings.HasPrefix(err.Error(), "503 ") || !strings.Contains(err.Error(), "wiki/pay") {
			return fmt.Errorf("the call returned %v", err)
		}
		return nil
	})
}
