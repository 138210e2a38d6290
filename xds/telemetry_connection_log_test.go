package xds_test

import (
	"testing"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// TestEndOfPlaintextConnection checks that the end of a connection without TLS to an HTTP port does not count as an open connection.
// The agent would terminate the next connection that has the same addresses.
func TestEndOfPlaintextConnection(t *testing.T) {
	entry := &accesslogdatav3.AccessLogCommon{CustomTags: map[string]string{"port": "http", "ended": "true"}}
	if got, ok := xds.ReadConnectionEntry(entry); ok {
		t.Errorf("the entry describes the connection %+v", got)
	}
	entry.CustomTags["opened"] = "2027-01-02T03:04:05.000000006Z"
	if got, ok := xds.ReadConnectionEntry(entry); !ok || !got.Ended {
		t.Errorf("the end of a mesh caller's connection gives %+v and %v", got, ok)
	}
}
