package envoyproc

import (
	"encoding/json"
	"testing"
)

// TestRequestsOfHost checks that the request count includes requests that failed to connect, which Envoy's
// rq_total omits.
func TestRequestsOfHost(t *testing.T) {
	t.Parallel()
	var h hostStatus
	stats := `{"stats": [{"name": "rq_success", "value": "4"}, {"name": "rq_error", "value": "5"}, {"name": "rq_total", "value": "5"}]}`
	if err := json.Unmarshal([]byte(stats), &h); err != nil {
		t.Fatal(err)
	}
	if r := h.reading(); r.Requests != 9 || r.Errors != 5 || r.Unsuccessful != 1 {
		t.Errorf("%d requests, %d errors, %d unsuccessful, want 9, 5 and 1", r.Requests, r.Errors, r.Unsuccessful)
	}
}
