package decisions_test

import (
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestBriefDirectConnections checks that an allowed HTTP request in flight leaves no record of a direct connection.
func TestBriefDirectConnections(t *testing.T) {
	for name, c := range map[string]struct {
		direct   decisions.Direct
		recorded bool
	}{
		"a request in flight": {decisions.Direct{Brief: true, Kept: true}, false},
		"a lasting one":       {decisions.Direct{Kept: true}, true},
		"a TCP port":          {decisions.Direct{Brief: true, Kept: true, TCP: true}, true},
		"terminated":          {decisions.Direct{Brief: true}, true},
	} {
		recorded := false
		r := decisions.New(decisions.Config{
			Keep: func(*ztv1.DecisionRecord) { recorded = true }, Now: time.Now, Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(),
		})
		d := c.direct
		d.Source, d.Service, d.Port, d.Count = netip.MustParseAddr("10.0.0.2"), spec.Ref{Namespace: "shop", Name: "db"}, "http", 1
		if r.RecordDirect(decisions.Reporter{Instance: "i", Workload: "shop/db"}, []decisions.Direct{d}, false); recorded != c.recorded {
			t.Errorf("%s: got recorded = %t", name, recorded)
		}
	}
}
