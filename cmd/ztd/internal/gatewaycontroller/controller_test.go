package gatewaycontroller

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

// newController returns a controller whose API server responds to every request with a status and an empty list.
func newController(t *testing.T, status *atomic.Int32) *controller {
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(int(status.Load()))
		_, _ = io.WriteString(w, `{"apiVersion": "v1", "kind": "List", "items": []}`)
	}))
	t.Cleanup(api.Close)
	return &controller{client: dynamic.NewForConfigOrDie(&rest.Config{Host: api.URL})}
}

func TestReadiness(t *testing.T) {
	var status atomic.Int32
	c := newController(t, &status)
	for _, step := range []struct {
		synced    bool
		api, want int
		text      string
	}{
		{false, http.StatusOK, http.StatusServiceUnavailable, "has not read"},
		{true, http.StatusOK, http.StatusOK, ""},
		{true, http.StatusForbidden, http.StatusServiceUnavailable, "cannot list"},
		{true, http.StatusOK, http.StatusOK, ""},
	} {
		status.Store(int32(step.api))
		c.required = []cache.InformerSynced{func() bool { return true }, func() bool { return step.synced }}
		got := httptest.NewRecorder()
		c.serveReadiness(got, httptest.NewRequest(http.MethodGet, "/readyz", nil))
		if got.Code != step.want || !strings.Contains(got.Body.String(), step.text) {
			t.Errorf("%+v: got status %d and %q", step, got.Code, got.Body)
		}
	}
}

// TestReplicasAgreeAboutDeletedSecret checks that a replica does not restore the access that another one has withdrawn.
func TestReplicasAgreeAboutDeletedSecret(t *testing.T) {
	var status atomic.Int32
	status.Store(http.StatusNotFound)
	for version, wantVerified := range map[string]bool{"own": true, "other": false, "": false} {
		c, roles := newController(t, &status), cache.NewStore(cache.MetaNamespaceKeyFunc)
		if c.access = map[string]cache.Store{"Role": roles}; version != "" {
			if err := roles.Add(&metadata{ObjectMeta: metav1.ObjectMeta{Namespace: "edge", Name: accessName, ResourceVersion: version}}); err != nil {
				t.Fatal(err)
			}
		}
		w := &worker{controller: c, task: task{namespace: "edge"}, applied: map[string]appliedObject{"Role": {version: "own"}}, verified: map[string]time.Time{"cert": time.Now()}}
		if err := w.verifySecrets(t.Context(), []reference{{secret: "cert"}}); err != nil || (len(w.verified) > 0) != wantVerified {
			t.Errorf("with the version %q of the Role: got the Secrets %v and the error %v", version, w.verified, err)
		}
	}
}
