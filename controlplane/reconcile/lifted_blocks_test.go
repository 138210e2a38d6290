package reconcile

import (
	"fmt"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/formername"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

const blockAnna = "users: {provider: corp, subjects: [anna]}, services: [orders]"

func newUserBlockLoop(t *testing.T) blockLoop {
	m := newBlockLoop(t)
	m.declare("IdentityProvider", "mesh/corp", `issuer: "https://id.example", audiences: [shop], jwks: {uri: "https://id.example/keys"}`)
	m.serve(m.st)
	return m
}

// TestConnectAfterLift checks that a connecting proxy is assumed to have the Blocks of the recent past.
func TestConnectAfterLift(t *testing.T) {
	later := func(m blockLoop, d time.Duration) {
		m.loop.cfg.Now = func() time.Time { return time.Now().Add(d) }
		m.loop.tick()
	}
	for name, lift := range map[string]func(blockLoop){
		"removed": func(m blockLoop) { m.remove("Block", "b") },
		"edited":  func(m blockLoop) { m.block("b", "users: {provider: corp, subjects: [ben]}, services: [orders]") },
		"expired": func(m blockLoop) { later(m, 2*time.Hour) },
	} {
		t.Run(name, func(t *testing.T) {
			m := newUserBlockLoop(t)
			m.block("b", fmt.Sprintf("%s, until: %q", blockAnna, time.Now().Add(time.Hour).UTC().Format(time.RFC3339)))
			m.serve(m.st)
			blocked := m.loop.outbox.outlets["orders"].sent.blocks
			lift(m)
			m.serve(m.st)
			m.loop.OnConnect("second")
			if p := m.loop.outbox.outlets["second"]; !p.lifted.Covers(blocked) || p.sent.blocks.Covers(blocked) {
				t.Errorf("the filters keep %+v and end with %+v, want only the first to have %+v", p.lifted, p.sent.blocks, blocked)
			}
		})
	}
}

// TestBlocksOfFormerName checks that the filters under a port's former name gain a Block first and lose it last.
func TestBlocksOfFormerName(t *testing.T) {
	m := newUserBlockLoop(t)
	m.declare("Workload", "shop/orders", "serves: [{name: api, port: 8080, protocol: http}]")
	m.serve(m.st)
	o, name := &m.loop.outbox, xds.UserBlockName("shop/orders", "http")
	p := o.outlets["orders"]
	open := p.parts.Resources.Get(formername.Type, name)
	m.block("b", blockAnna)
	blocks := p.sent.blocks
	overtaking := o.withFormerFilters(p, p.parts.Resources, blocks).Get(formername.Type, name)
	m.serve(m.st)
	if want := p.parts.Resources.Get(formername.Type, name); overtaking.Version != want.Version || want.Version == open.Version {
		t.Errorf("the overlay has version %s, and the update goes from %s to %s", overtaking.Version, open.Version, want.Version)
	}
	m.remove("Block", "b")
	m.serve(m.st)
	kept := o.keepLifted(p, serve.Parts{Resources: p.parts.Resources}, blocks)
	if kept.Resources.Get(formername.Type, name).Version != overtaking.Version || kept.Lifts[name].Version != open.Version {
		t.Error("the filter does not keep the lifted Block")
	}
}
