//go:build system

package counts_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// patience is the timeout for operations that normally take a few reporting intervals.
const patience = 3 * time.Minute

// TestCounts checks that the counts are exact across restarts, and that crashes lose only the latest counts.
func TestCounts(t *testing.T) {
	m := begin(t)
	m.step("one instance")
	m.load.start()
	m.checkRaftIsIdle()
	series := m.scrapeAll().series

	m.step("three instances")
	m.addInstances(2)

	m.step("all servers restart")
	for _, s := range m.Servers {
		s.Stop(patience)
	}
	m.load.advance()
	m.startServers()

	m.step("the proxies of a stopped server move to the others, and an agent restarts")
	first := m.serverOf(m.orders[withAgent][0])
	first.Stop(patience)
	others := m.scrapeAll()
	m.orders[withAgent][1].Stop(patience)
	m.start(m.orders[withAgent][1])
	m.waitForReports(others.counts)
	m.startServers()
	m.load.advance()

	m.step("all counts are exact")
	m.load.stop()
	exact := m.load.sent()
	counted := m.waitForCounts(exact, nil)
	if diff := cmp.Diff(series, counted.series); diff != "" {
		t.Errorf("the series depend on the number of instances (-one +three):\n%s", diff)
	}

	m.step("a server, an agent and two proxies crash or stop under load")
	m.load.start()
	m.load.advance()
	victim, before := m.serverOf(m.orders[withAgent][0]), m.scrapeAll()
	victim.Kill()
	m.killEnvoy(m.orders[withAgent][1])
	m.orders[withAgent][2].Kill()
	m.orders[agentless][1].Stop(patience)
	m.load.advance()
	untilCrash := m.load.sent()
	m.start(m.orders[withAgent][2])
	m.start(m.orders[agentless][1])
	m.startServers()
	m.waitHealthy()
	m.load.advance()

	m.step("the crashes have lost only counts that no scrape had shown")
	m.load.stop()
	least := m.load.sent()
	for k := range least {
		least[k] += before.counts[k] - untilCrash[k]
	}
	// If the server crashed before it acknowledged a report, a proxy without an agent repeats it to another server.
	repeatable := counts{}
	for k, n := range untilCrash {
		if k.service == agentless+"/orders" || k.caller == agentless+"/web" {
			repeatable[k] = n - exact[k]
		}
	}
	m.waitForCounts(least, repeatable)
	if gaps := m.top().Gaps; !slices.ContainsFunc(gaps, func(g gap) bool { return g.Cause == "restart" }) {
		t.Errorf("ztctl top does not report the server's crash; its gaps are %v", gaps)
	}
}

func (m *mesh) step(name string) {
	m.T.Helper()
	m.T.Logf("%s: %s", time.Now().Format(time.TimeOnly), name)
}

// waitForReports waits until every series of the load has grown beyond the given counts.
func (m *mesh) waitForReports(before counts) {
	m.T.Helper()
	least := m.load.sent()
	for k := range least {
		least[k] = before[k] + 1
	}
	m.Until("new reports", func(context.Context) error { return m.scrapeAll().atLeast(least) })
}

// checkRaftIsIdle checks that all proxies can report without an entry in the Raft log. It tries repeatedly, because
// new instances and elections also write entries.
func (m *mesh) checkRaftIsIdle() {
	m.T.Helper()
	m.load.advance()
	for ctx := m.Context(); ; {
		index := m.raftIndex()
		m.waitForReports(m.scrapeAll().counts)
		now := m.raftIndex()
		if now == index {
			return
		} else if ctx.Err() != nil {
			m.T.Fatalf("the Raft log keeps growing while proxies report; its index went from %s to %s", index, now)
		}
	}
}

// waitForCounts waits until the Prometheus endpoints have at least the given counts, and until "ztctl top" agrees with
// them. It fails the test if they have more than the stopped load has sent, apart from the repeatable counts.
func (m *mesh) waitForCounts(least, repeatable counts) (got scrape) {
	m.T.Helper()
	m.Until("the counts to arrive", func(context.Context) error {
		got = m.scrapeAll()
		m.Check(m.load.checkNoExcess(got.counts, repeatable))
		if err := got.atLeast(least); err != nil {
			return err
		}
		if diff := cmp.Diff(got.withoutStatuses(), m.top().counts().withoutStatuses()); diff != "" {
			return fmt.Errorf("ztctl top differs from the Prometheus endpoints (-Prometheus +top):\n%s", diff)
		}
		return nil
	})
	m.T.Logf("%d calls had the expected result and %d did not; %d are counted", m.load.sent().calls(), m.load.surprises(), got.calls())
	return got
}

// serverOf returns the running server that an agent is connected to.
func (m *mesh) serverOf(p *proxy) (server *fleet.Server) {
	m.T.Helper()
	m.Until("the agent to connect to a server", func(ctx context.Context) error {
		var status struct{ Configuration struct{ Server string } }
		if err := m.ask(ctx, &status, "ztagent", "status", "--data-dir", p.name); err != nil {
			return err
		}
		for _, server = range m.Servers {
			if server.Running() && server.Node() == status.Configuration.Server {
				return nil
			}
		}
		return errors.New("the agent has no running server")
	})
	return server
}
