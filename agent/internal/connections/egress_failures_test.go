package connections

import (
	"testing"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/xds"
)

// TestConnectFailures checks that only a later success on the same server clears a failure.
func TestConnectFailures(t *testing.T) {
	var f connectFailures
	now := time.Date(2026, 7, 1, 12, 0, 0, 0, time.UTC)
	attempt := func(server string, second int, failed bool) {
		common := &accesslogdatav3.AccessLogCommon{
			StartTime: timestamppb.New(now.Add(time.Duration(second) * time.Second)), CustomTags: map[string]string{"attempt": "ext/shop/db/" + server, "flags": "UF"},
			AccessLogType: accesslogdatav3.AccessLogType_TcpUpstreamConnected,
		}
		if failed {
			common.AccessLogType, common.ResponseFlags = accesslogdatav3.AccessLogType_TcpConnectionEnd, &accesslogdatav3.ResponseFlags{UpstreamConnectionFailure: true}
		}
		f.record(&accesslogdatav3.TCPAccessLogEntry{CommonProperties: common}, now)
	}
	want := func(what, host string, count uint64, at time.Time) {
		t.Helper()
		q, ok := xds.ParseFailureQuery(xds.FailureQuery{Service: "shop/db", Host: host}.Reading())
		if got := f.latest(q, at); !ok || got.GetCount() != count {
			t.Errorf("%s: got %v, want %d failures", what, got, count)
		}
	}
	attempt("a.example:1", 2, true)
	attempt("a.example:1", 3, true)
	attempt("a.example:1", 1, false)
	attempt("a.example:2", 4, false)
	attempt("b.example:1", 4, false)
	want("any host", "", 2, now)
	want("another host", "b.example", 0, now)
	want("much later", "", 0, now.Add(maxFailureAge))
	attempt("a.example:1", 5, false)
	want("after a success", "", 0, now)
}
