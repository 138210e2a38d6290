package proxies

import (
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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
