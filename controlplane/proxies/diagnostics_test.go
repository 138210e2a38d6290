package proxies

import (
	"testing"
	"testing/synctest"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestReadingOfAnAgent checks that an older agent's response, which contains only Envoy's configuration
// digests, is not mistaken for a proxy state report. Clusters that the server did not request are dropped.
func TestReadingOfAnAgent(t *testing.T) {
	ask := func(answer *ztv1.ConfirmRequest) *ztv1.ProxyReading { return readingOf(answer, []string{"app/http"}) }
	if r := ask(&ztv1.ConfirmRequest{Digests: map[string]string{"x": "y"}}); r.Error != "its agent is too old to report the proxy's state" {
		t.Errorf("an older agent: %v", r)
	}
	r := ask(&ztv1.ConfirmRequest{Reading: &ztv1.ProxyReading{Clusters: []*ztv1.ClusterReading{{Name: "app/other"}, {Name: "app/http"}}}})
	if len(r.Clusters) != 1 || r.Clusters[0].Name != "app/http" {
		t.Errorf("a newer agent: %v", r)
	}
}

// TestReadingOfSilentAgent checks both the field and the text, which older servers match.
func TestReadingOfSilentAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		silent := &agentCall{}
		silent.asked.Store(new(time.Now()))
		tracker := &Tracker{agents: map[string]*agentCall{"silent": silent, "busy": {}}}
		if got := tracker.ReadHere(t.Context(), "silent", nil); got.Failure != ztv1.ReadingFailure_READING_FAILURE_AGENT_UNRESPONSIVE || got.Error != xds.NoAgentReading {
			t.Errorf("got %v, want the reading of an unresponsive agent", got)
		}
		if got := tracker.ReadHere(t.Context(), "busy", nil); got.Failure != ztv1.ReadingFailure_READING_FAILURE_UNSPECIFIED || got.Error == "" {
			t.Errorf("got %v, want the reading of a busy agent", got)
		}
	})
}
