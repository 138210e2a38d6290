package settle_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/settle"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

type view = ztv1.GetStatusResponse

// settled returns the view of server "a" or "b". Only server b has a proxy, which has an agent.
func settled(server string) *view {
	return &view{
		Revision: 3, LogIndex: 9, Staleness: &ztv1.Staleness{Server: server},
		Servers: []*ztv1.Member{{Id: "a", Reachable: true, Leader: true}, {Id: "b", Reachable: true}, {Id: "stopped"}},
		Proxies: []*ztv1.Proxy{{Instance: "gone"}, {
			Instance: "i", Workload: "shop/web", Address: "127.0.0.9", Connected: true, Server: "b", Secrets: "agent", Agent: true,
			SentRevision: 3, AckedRevision: 3, EnforcedRevision: 3,
		}},
	}
}

func TestWait(t *testing.T) {
	const timeout = time.Minute
	nacks := []*ztv1.Nack{{Message: "address in use"}}
	for name, c := range map[string]struct {
		change func(a, b *view, p *ztv1.Proxy)
		want   string
		atOnce bool
	}{
		"settled":           {func(_, _ *view, _ *ztv1.Proxy) {}, "", true},
		"no agent":          {func(_, _ *view, p *ztv1.Proxy) { p.Secrets, p.Agent, p.EnforcedRevision = "ads", false, 0 }, "", true},
		"old remote report": {func(a, _ *view, _ *ztv1.Proxy) { a.Proxies[1].Nacks = nacks }, "", true},
		"lagging follower":  {func(_, b *view, _ *ztv1.Proxy) { b.LogIndex-- }, "server b has applied entry 8, but not entry 9", false},
		"compiling":         {func(a, _ *view, _ *ztv1.Proxy) { a.Compiling = true }, "server a has not compiled entry 9", false},
		"unreachable peer":  {func(a, _ *view, _ *ztv1.Proxy) { a.Servers[1].Reachable = false }, "server a does not reach server b", false},
		"stopped leader":    {func(_, b *view, _ *ztv1.Proxy) { b.Servers[0].Leader, b.Servers[2].Leader = false, true }, "server b does not follow", false},
		"disconnected":      {func(_, _ *view, p *ztv1.Proxy) { p.Connected = false }, "127.0.0.9 is not connected", false},
		"withdrawn":         {func(_, _ *view, p *ztv1.Proxy) { p.Withdrawn = true }, "withdrawn", false},
		"no ACK":            {func(_, _ *view, p *ztv1.Proxy) { p.AckedRevision-- }, "shop/web at 127.0.0.9 has ACKed revision 2", false},
		"agent away":        {func(_, _ *view, p *ztv1.Proxy) { p.Agent = false }, "no connected agent", false},
		"not enforced":      {func(_, _ *view, p *ztv1.Proxy) { p.EnforcedRevision-- }, "enforces revision 2", false},
		"warming":           {func(_, _ *view, p *ztv1.Proxy) { p.Differs = []string{"listeners"} }, "listeners", false},
		"old endpoints":     {func(_, _ *view, p *ztv1.Proxy) { p.Updating = true }, "new endpoints", false},
		"NACK":              {func(_, _ *view, p *ztv1.Proxy) { p.Nacks = nacks }, "address in use", true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a, b := settled("a"), settled("b")
				c.change(a, b, b.Proxies[1])
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				start := time.Now()
				err := settle.Wait(ctx, []settle.Server{
					func(context.Context) (*view, error) { return a, nil },
					func(context.Context) (*view, error) { return b, nil },
				}, "i", "127.0.0.9")
				if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
					t.Errorf("got the error %v, want %q", err, c.want)
				}
				if waited := time.Since(start); (waited == 0) != c.atOnce {
					t.Errorf("waited %s, want an immediate result: %t", waited, c.atOnce)
				}
			})
		})
	}
}
