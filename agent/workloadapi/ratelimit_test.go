package workloadapi

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// limitedApp is an application whose control plane enforces the rate limit on authorization requests. The control
// plane allows every caller whose name does not start with "stranger".
type limitedApp struct {
	*Server
	now     time.Time
	failure codes.Code // if set, the control plane fails with this code
}

func newLimitedApp() *limitedApp {
	app := &limitedApp{now: time.Unix(1_800_000_000, 0)}
	limit := rate.NewLimiter(instanceRate, instanceBurst)
	app.Server = New(Config{
		Logger: slog.New(slog.DiscardHandler), Now: func() time.Time { return app.now },
		Authorize: func(_ context.Context, req *ztv1.AuthorizeRequest) (*ztv1.AuthorizeResponse, error) {
			if app.failure != codes.OK {
				return nil, status.Error(app.failure, "failed")
			}
			if !limit.AllowN(app.now, 1) {
				return nil, status.Error(codes.ResourceExhausted, "over the limit")
			}
			return &ztv1.AuthorizeResponse{Allowed: !strings.HasPrefix(req.Caller, "stranger"), Revision: req.Revision}, nil
		},
	})
	return app
}

// call returns the HTTP status that a caller gets for a path.
func (app *limitedApp) call(t *testing.T, caller, path string) int {
	t.Helper()
	resp, err := app.Check(t.Context(), &authv3.CheckRequest{Attributes: &authv3.AttributeContext{
		Source: &authv3.AttributeContext_Peer{Principal: caller},
		Destination: &authv3.AttributeContext_Peer{Address: &corev3.Address{Address: &corev3.Address_SocketAddress{
			SocketAddress: &corev3.SocketAddress{PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: 8080}},
		}}},
		Request: &authv3.AttributeContext_Request{Http: &authv3.AttributeContext_HttpRequest{Method: "GET", Path: path}},
	}})
	if err != nil {
		t.Fatal(err)
	}
	if resp.GetOkResponse() != nil {
		return http.StatusOK
	}
	return int(resp.GetDeniedResponse().GetStatus().GetCode())
}

// TestKnownVerdictAtRateLimit checks that a request that was allowed stays allowed while the servers enforce
// their rate limit, but only until the policy changes.
func TestKnownVerdictAtRateLimit(t *testing.T) {
	t.Parallel()
	app := newLimitedApp()
	app.call(t, "web", "/")
	app.now, app.failure = app.now.Add(verdictLife), codes.ResourceExhausted
	if got := app.call(t, "web", "/"); got != http.StatusOK {
		t.Errorf("a known request gets %d", got)
	}
	app.Forget(1)
	if got := app.call(t, "web", "/"); got != http.StatusServiceUnavailable {
		t.Errorf("after a policy change, the request gets %d", got)
	}
}

// TestFloodSparesOtherCallers sends 2,000 distinct requests per second. Another caller's new requests must be
// evaluated throughout, and its earlier verdict must still be cached in a later outage.
func TestFloodSparesOtherCallers(t *testing.T) {
	t.Parallel()
	for name, flooder := range map[string]func(n int) string{
		"one caller without a grant":   func(int) string { return "stranger" },
		"many callers without a grant": func(n int) string { return fmt.Sprint("stranger", n%200) },
		"one caller with a grant":      func(int) string { return "greedy" },
	} {
		t.Run(name, func(t *testing.T) {
			app := newLimitedApp()
			app.call(t, "web", "/early")
			for n := range 4*maxVerdicts + 4*instanceBurst {
				app.now = app.now.Add(time.Second / 2000)
				app.call(t, flooder(n), fmt.Sprint("/", n))
				if n%101 != 0 {
					continue
				}
				if got := app.call(t, "web", fmt.Sprint("/", n)); got != http.StatusOK {
					t.Fatalf("after %d requests of the flood, web gets %d", n, got)
				}
			}
			if got := app.call(t, "newcomer", "/"); got != http.StatusOK {
				t.Errorf("a new caller gets %d", got)
			}
			app.failure = codes.Unavailable
			if got := app.call(t, "web", "/early"); got != http.StatusOK {
				t.Errorf("during an outage, a known request gets %d", got)
			}
		})
	}
}

// TestOneCallerUsesWholeLimit checks that a caller's share does not limit the caller while there is no
// competition.
func TestOneCallerUsesWholeLimit(t *testing.T) {
	t.Parallel()
	app := newLimitedApp()
	for n := range 2 * instanceBurst {
		app.now = app.now.Add(time.Second / instanceRate)
		if got := app.call(t, "web", fmt.Sprint("/", n)); got != http.StatusOK {
			t.Fatalf("request %d gets %d", n, got)
		}
	}
}
