package xds_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
)

// TestDeadline checks that an application receives its gRPC client's deadline, and that Envoy terminates
// calls that exceed the deadline.
func TestDeadline(t *testing.T) {
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/shop.Orders/Hang" {
			select {
			case <-r.Context().Done():
			case <-time.After(patience):
			}
			return
		}
		_, _ = io.WriteString(w, "timeout: "+r.Header.Get("Grpc-Timeout"))
	}))
	t.Cleanup(app.Close)
	web := newCaller(t, app.Listener.Addr().String())
	for _, tt := range []struct{ path, timeout, want, status string }{
		{"/shop.Orders/Get", "50S", "50000m", ""},
		{"/shop.Orders/Get", "30500m", "30500m", ""},
		{"/shop.Orders/Get", "", "", ""},
		{"/shop.Orders/Hang", "50m", "", "4"}, // DEADLINE_EXCEEDED
	} {
		headers := []string{"Content-Type: application/grpc", "Te: trailers"}
		if tt.timeout != "" {
			headers = append(headers, "Grpc-Timeout: "+tt.timeout)
		}
		got := web.call(xdstest.OrdersHost, "POST", tt.path, true, headers...)
		if got.status != 200 || got.receivedHeader("timeout") != tt.want || got.header.Get("Grpc-Status") != tt.status {
			t.Errorf("%s with timeout %q: %+v", tt.path, tt.timeout, got)
		}
	}
}
