package connections

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
)

func TestOpenCalls(t *testing.T) {
	allowed, known := []string{"shop/db"}, true
	var terminated []uint16
	o := &egressTracker{
		allowed:   func() ([]string, bool) { return allowed, known },
		checkCall: func(*opencalls.Call) string { return "" },
		terminate: func(_ context.Context, all []ends) ([]ends, error) {
			for _, at := range all {
				terminated = append(terminated, at.peer.Port())
			}
			return all, nil
		},
		log: slog.New(slog.DiscardHandler), now: time.Now, opened: make(chan struct{}, 1), open: map[ends]openCall{},
	}
	record := func(id, service string, port int, kind accesslogdatav3.AccessLogType) {
		o.record(&accesslogdatav3.AccessLogCommon{AccessLogType: kind, CustomTags: map[string]string{
			"connection": id, "service": service, "socket": fmt.Sprint("127.0.0.1:15007 10.0.0.1:", port),
		}})
	}
	expect := func(when string, checks int, want ...uint16) {
		t.Helper()
		terminated = nil
		for range checks {
			o.check(t.Context())
		}
		if slices.Sort(terminated); !slices.Equal(terminated, want) {
			t.Errorf("%s: terminated the connections from the ports %v, want %v", when, terminated, want)
		}
	}
	const opened, ended = accesslogdatav3.AccessLogType_TcpUpstreamConnected, accesslogdatav3.AccessLogType_TcpConnectionEnd

	record("1", "shop/db", 1, opened)
	record("2", "shop/pay", 2, opened)
	expect("before the agent has seen a new grant", 1)
	allowed = []string{"shop/db", "shop/pay"}
	expect("with both grants", 3)

	record("3", "shop/db", 3, opened)
	record("3", "shop/db", 3, ended)
	record("5", "shop/db", 4, opened)
	record("4", "shop/db", 4, ended) // a late entry about an earlier connection from the same port
	allowed, known = nil, false
	expect("with routes from an older server", 3)
	allowed, known = []string{"shop/pay"}, true
	expect("without the grant", 3, 1, 4)
}
