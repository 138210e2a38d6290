package agent_test

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"testing"

	"github.com/ztmesh/ztmesh/internal/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// dexUser returns a user with the subject that Dex would give a user of a connector.
func dexUser(name, connector string) demoidp.User {
	u := edgetest.User(name, "staff")
	u.Subject = base64.RawURLEncoding.EncodeToString(fmt.Appendf(nil, "\x0a%c%s\x12%c%s", len(name), name, len(connector), connector))
	return u
}

// TestRemovedBehindDex checks which of several failing logins end, while another server's login keeps being confirmed. The
// logins that must continue start to fail first.
func TestRemovedBehindDex(t *testing.T) {
	t.Parallel()
	w := newPortalWorld(t, edgetest.Config{
		Mesh:      mesh.Config{Servers: 2},
		Provider:  demoidp.Config{Users: []demoidp.User{dexUser("removed", "ldap"), dexUser("witness", "ldap"), dexUser("throttled", "ldap"), dexUser("cut-off", "github")}},
		Documents: map[string]string{"EdgeGateway edge/public": edgetest.GatewaySpec("client: edge, recheck: 1s")},
	})
	cookies := map[string]string{}
	w.choose(w.Servers[0])
	for _, user := range []string{"removed", "throttled", "cut-off"} {
		cookies[user] = w.logIn(w.Network.Browser(), user, wikiURL)
	}
	w.choose(w.Servers[1])
	cookies["witness"] = w.logIn(w.Network.Browser(), "witness", wikiURL)

	connectorError := demoidp.Reject(http.StatusInternalServerError, "invalid_request")
	faults := map[string]http.HandlerFunc{"cut-off": connectorError, "throttled": demoidp.Reject(http.StatusTooManyRequests, "invalid_request")}
	w.Provider.FailRefreshes(faults)
	w.awaitWarning("login-unchecked", "2 logins")
	w.awaitRechecks("witness", 2)
	faults["removed"] = connectorError
	w.Provider.FailRefreshes(faults)
	w.awaitEnd(wikiURL, cookies["removed"])
	w.Provider.Heal()
	for _, user := range []string{"witness", "throttled", "cut-off"} {
		w.awaitRechecks(user, 1)
		w.isValid(wikiURL, cookies[user])
	}
}
