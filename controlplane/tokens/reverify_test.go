package tokens_test

import (
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// TestReverify checks that only keys that are newer than a proxy's verification can reject a token.
func TestReverify(t *testing.T) {
	p := newProvider(t)
	first, second := newSigner(t, jose.ES256, "k1"), newSigner(t, jose.ES256, "k2")
	ix := index(t, p.source(), exception)
	var elapsed atomic.Int64
	clock := func() time.Time { return now.Add(time.Duration(elapsed.Load())) }
	v := tokens.New(tokens.Config{Logger: slog.New(slog.DiscardHandler), Now: clock, Metrics: prometheus.NewRegistry()})
	token := func(s signer) string { return s.sign(t, map[string]any{"exp": now.Add(24 * time.Hour).Unix()}) }
	settles := func(what string, s signer, accepted time.Time, valid bool) {
		t.Helper()
		text := token(s)
		poll.Wait(t, time.Minute, what, func() error {
			if _, err := v.Reverify(ix, text, accepted); errors.Is(err, tokens.ErrFetching) || (err == nil) != valid {
				return fmt.Errorf("the verification returned %v, want valid=%v", err, valid)
			}
			return nil
		})
	}
	p.serveText(jwks(t, first))
	settles("the first key", first, now.Add(-time.Second), true)
	p.serveText(jwks(t, second))
	if _, err := v.Reverify(ix, token(second), now); !errors.Is(err, tokens.ErrFetching) {
		t.Errorf("a key that the proxy may have fetched first: %v", err)
	}
	elapsed.Add(int64(time.Minute))
	settles("the new key", second, now, true)
	settles("the removed key", first, now, false)
	p.serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) })
	elapsed.Add(int64(time.Minute))
	settles("an unknown key while the provider is down", newSigner(t, jose.ES256, "k3"), clock(), true)
}
