//go:build components

package components_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/pebble"
)

// stoppable collects cleanups, so that a test can free a server's ports before it ends.
type stoppable struct {
	testing.TB
	cleanups []func()
}

func (s *stoppable) Cleanup(f func()) { s.cleanups = append(s.cleanups, f) }

func (s *stoppable) stop() {
	for _, f := range slices.Backward(s.cleanups) {
		f()
	}
	s.cleanups = nil
}

// TestACME runs two instances of a gateway against Pebble, which validates each host at one of them.
func TestACME(t *testing.T) {
	t.Parallel()
	const wiki, shop, broken = "wiki.corp.example", "shop.example", "broken.corp.example"
	one := credmesh.New(t, "127.0.0.1", credmesh.Gateway([]string{"host: shop.example, certificate: none"}, "", "[shop.example]")+
		credmesh.Document("Credential", "none", "{hosts: [shop.example], certificate: {}}"))
	two, host := one.Sibling(), one.Loopback()
	running := &stoppable{TB: t}
	t.Cleanup(running.stop)
	// start replaces the running Pebble.
	start := func(port int, lifetime time.Duration) *pebble.Server {
		running.stop()
		ca := pebble.Start(running, pebble.Config{
			Host: host, Port: port, Addresses: []string{one.Agent.Address}, HTTPPort: credmesh.HTTPPort, Lifetime: lifetime, BadNonces: 5,
		})
		ca.Resolve(shop, two.Agent.Address)
		ca.Resolve(broken)
		return ca
	}
	documents := func(ca *pebble.Server, hosts string) string {
		return credmesh.Gateway([]string{`host: "*.corp.example", acme: true`, "host: shop.example, acme: true"},
			fmt.Sprintf("acme: {directory: %q, email: ops@corp.example, ca: %q}", ca.Directory, ca.CA), hosts) +
			strings.Replace(credmesh.Document("Exception", "acme", "{finding: reserved-address, subject: shop/web, peers: [127.0.0.0/8], owner: o, reason: r, until: 2040-01-01T00:00:00Z}"),
				"namespace: shop", "namespace: mesh", 1)
	}
	const all = "[wiki.corp.example, shop.example, broken.corp.example]"

	brief := start(14000, 15*time.Second)
	one.Apply(documents(brief, all))
	one.AwaitCertificate(wiki, "no instance is connected")
	one.StartAgent()
	two.StartAgent()
	open := one.AwaitVisit(wiki, brief.Root, nil)
	two.AwaitVisit(wiki, brief.Root, nil)
	one.AwaitVisit(shop, brief.Root, nil)
	if c, codes := one.AwaitCertificate(broken, "could not validate"); !strings.Contains(c.Hint, "DNS") || !slices.Contains(codes, "certificate-missing") {
		t.Errorf("the failing host has the status %v and the warnings %v", c, codes)
	}

	// A renewal reaches both instances, and closes no connection.
	one.AwaitVisit(wiki, brief.Root, open.Leaf())
	two.AwaitVisit(wiki, brief.Root, open.Leaf())
	if err := open.Request(); err != nil {
		t.Errorf("after a renewal: %v", err)
	}

	// Without a CA, the certificate expires.
	running.stop()
	one.AwaitCertificate(wiki, "cannot start an order")
	if _, codes := one.AwaitCertificate(wiki, "expired"); !slices.Contains(codes, "certificate-expired") {
		t.Errorf("the warnings are %v", codes)
	}

	// A restarted Pebble has lost the account. Its new TLS certificate requires an edit, which also ends the backoff.
	restarted := start(14000, time.Hour)
	restarted.Resolve(broken, two.Agent.Address)
	one.Apply(documents(restarted, all))
	one.AwaitVisit(wiki, restarted.Root, nil)
	one.AwaitVisit(broken, restarted.Root, nil)

	// The gateway's own namespace cannot open the servers' loopback address.
	other := start(14010, time.Hour)
	one.Apply(strings.Replace(documents(other, all), "subject: shop/web", "subject: shop/other", 1) + credmesh.Exception("reserved-address", "web"))
	if _, codes := one.AwaitCertificate(wiki, "reserved address"); !slices.Contains(codes, "consent-missing") {
		t.Errorf("without an Exception in mesh, the warnings are %v, want consent-missing", codes)
	}

	// Another CA replaces certificates that are not due.
	one.Apply(documents(other, all))
	kept := two.AwaitVisit(wiki, other.Root, nil).Leaf()

	// A removed host keeps its certificate, also across a restart of the leader.
	running.stop()
	one.Apply(documents(other, "[shop.example]"))
	one.Servers[0].Stop()
	one.Servers[0].Start()
	one.Apply(documents(other, all))
	if !one.AwaitVisit(wiki, other.Root, nil).Leaf().Equal(kept) {
		t.Error("the host has another certificate after its route was added again")
	}
}
