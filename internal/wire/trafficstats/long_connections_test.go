package trafficstats

import (
	"testing"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/timestamppb"
)

// TestLongConnections checks that no byte is counted twice, even if the agent has restarted or has missed entries.
func TestLongConnections(t *testing.T) {
	started := time.Unix(1000, 0)
	l := NewLongConnections(started)
	const before, after = -time.Second, time.Second
	for i, step := range []struct {
		id          string
		opened, now time.Duration // since the agent started
		total, want uint64
	}{
		{"1", after, time.Minute, 100, 100},
		{"1", after, time.Minute, 150, 50},
		{"1", after, time.Minute, 120, 0},     // a late entry
		{"1", 2 * after, time.Minute, 10, 10}, // a restarted Envoy reuses the ID
		{"2", before, time.Minute, 1000, 0},   // an earlier agent may have counted these bytes
		{"2", before, time.Hour, 1005, 5},     // the other connections are forgotten now
		{"1", after, time.Hour, 200, 0},
		{"1", after, time.Hour, 207, 7},
	} {
		flush, ok := l.Read(&accesslogdatav3.TCPAccessLogEntry{
			CommonProperties: &accesslogdatav3.AccessLogCommon{
				StartTime: timestamppb.New(started.Add(step.opened)), CustomTags: map[string]string{"key": "       in db id", "connection": step.id},
			},
			ConnectionProperties: &accesslogdatav3.ConnectionProperties{ReceivedBytes: step.total},
		}, started.Add(step.now))
		var got uint64
		for _, s := range flush.Samples {
			got += s.RequestBytes
		}
		if !ok || got != step.want {
			t.Errorf("step %d: got %d bytes (%t), want %d", i, got, ok, step.want)
		}
	}
	if _, ok := l.Read(&accesslogdatav3.TCPAccessLogEntry{}, started); ok {
		t.Error("an entry of another log was accepted")
	}
}
