package main

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// TestTop checks that top merges the counts that real proxies report to two servers, and that a live table
// reports a server that stops.
func TestTop(t *testing.T) {
	t.Parallel()
	r := newRecorded(t)
	for range 5 {
		if status, _ := r.call("PUT", "orders.shop.mesh/cart", r.token); status != http.StatusOK {
			t.Fatalf("got status %d, want 200", status)
		}
	}
	for range 3 {
		r.denied(http.StatusForbidden, "DELETE", "orders.shop.mesh/", "") // counted by the proxy of orders
		r.denied(http.StatusForbidden, "GET", "stock.store.mesh/", "")    // counted by the proxy of web
	}
	// watch runs top until the wait function returns, and then presses Ctrl-C.
	watch := func(screen func() (int, int), flags string, wait func(shows func(text string))) {
		var out, errs sink
		ctx, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		done := make(chan int, 1)
		go func() {
			a := program{&app.App{Out: &out, Err: &errs, Now: time.Now, Screen: screen}}
			done <- a.main(ctx, append(strings.Fields("top --window 10m --stale "+flags), "--config", r.contexts[r.Servers[0]]), nil)
		}()
		wait(func(text string) {
			r.Until("top to show "+text, func() bool { return strings.Contains(out.String(), text) })
		})
		interrupt()
		if code := <-done; code != app.ExitOK {
			t.Errorf("exit code %d after Ctrl-C: %s", code, &errs)
		}
	}
	watch(nil, "--watch --by caller --caller web -o json", func(shows func(string)) { shows(`"denied": 6`) })
	var report struct {
		Rows []struct {
			Caller, Service, Grant string
			Requests, Succeeded    uint64
			P99                    float64 `json:"p99Seconds"`
		}
	}
	r.check(json.Unmarshal([]byte(r.shows(r.Servers[1], "top --by caller,service,grant --grant users-write --window 10m -o json")), &report))
	if rows := report.Rows; len(rows) != 1 || rows[0].Caller != "shop/web" || rows[0].Service != "shop/orders" ||
		rows[0].Grant != "shop/users-write" || rows[0].Requests != 5 || rows[0].Succeeded != 5 || rows[0].P99 == 0 {
		t.Errorf("got %+v, want 5 successful requests from web to orders", rows)
	}

	watch(func() (int, int) { return 200, 24 }, "", func(shows func(string)) {
		shows("shop/orders")
		r.Servers[1].Stop()
		shows("Server " + r.Servers[1].ID()[:8] + " did not respond")
	})
}

func TestTopRejectsBadFlags(t *testing.T) {
	for flags, want := range map[string]string{
		"--by path":          "use one or more of: caller, grant, port, service",
		"--by caller,caller": `unknown or repeated label "caller"`,
		"--sort size":        "use one of: denied, errors, latency, name, rate",
		"--window 2d":        "--window must be from 10s to 24h, not 2d",
		"--limit -1":         "--limit must not be negative",
	} {
		var errs strings.Builder
		a := program{&app.App{Out: &errs, Err: &errs, Now: time.Now}}
		if code := a.main(t.Context(), strings.Fields("top "+flags), nil); code != app.ExitError || !strings.Contains(errs.String(), want) {
			t.Errorf("%s: got exit code %d and %q, want %q", flags, code, &errs, want)
		}
	}
}

func TestTopExplainsAnOlderServer(t *testing.T) {
	for _, args := range [][]string{{"top"}, {"top", "--watch"}} {
		if code, _, stderr := runFlaky(t, &flaky{}, args...); code != app.ExitError || !strings.Contains(stderr, "upgrade the servers") {
			t.Errorf("%q: got exit code %d and %q", args, code, stderr)
		}
	}
}
