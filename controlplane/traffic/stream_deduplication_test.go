package traffic_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/traffic"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestStreamsCountOnce(t *testing.T) {
	open := &ztv1.DecisionRecord{Allowed: true, Method: "GET", Path: "/events", Count: 90, StillOpen: true}
	ended := &ztv1.DecisionRecord{Allowed: true, Method: "GET", Path: "/events", Count: 2}
	other := &ztv1.DecisionRecord{Allowed: true, Method: "GET", Path: "/", Count: 5}
	started := &ztv1.DecisionRecord{Allowed: true, Dialed: &ztv1.DialedDestination{Host: "a.example", Port: 22, Protocol: "tcp"}}
	greeted := &ztv1.DecisionRecord{Allowed: true, StillOpen: true, Dialed: &ztv1.DialedDestination{Host: "a.example", Port: 22, Protocol: "tcp", SentFirst: "server"}}
	for name, c := range map[string]struct {
		records []*ztv1.DecisionRecord
		want    uint64
	}{
		"open for hours":  {[]*ztv1.DecisionRecord{open, open, open}, 1},
		"open, then ends": {[]*ztv1.DecisionRecord{open, open, ended, ended}, 4},
		"in reverse":      {[]*ztv1.DecisionRecord{ended, open}, 2},
		"gains a sender":  {[]*ztv1.DecisionRecord{started, greeted}, 1},
		"another path":    {[]*ztv1.DecisionRecord{open, other}, 6},
	} {
		var streams traffic.Streams
		var got uint64
		for _, d := range c.records {
			got += streams.Count(traffic.FromRecord(d))
		}
		if got != c.want {
			t.Errorf("%s: got %d requests, want %d", name, got, c.want)
		}
	}
}

func TestNotFound(t *testing.T) {
	for line, want := range map[string]bool{
		envoyText: false, ownJSON: false, alsEntry: false, record: false,
		strings.Replace(envoyText, " 200 ", " 404 ", 1):                                                              true,
		strings.Replace(ownJSON, "403", "404", 1):                                                                    true,
		strings.Replace(ownJSON, "403", `200,"grpcStatus":12`, 1):                                                    true,
		strings.Replace(ownJSON, "403", `200,"grpc_status":"Unimplemented"`, 1):                                      true,
		strings.Replace(ownJSON, "403", `200,"grpcStatus":5`, 1):                                                     false,
		strings.Replace(alsEntry, ":200", ":404", 1):                                                                 true,
		strings.Replace(record, `"allowed"`, `"notFound":true,"allowed"`, 1):                                         true,
		`{"commonProperties":{"customTags":{"method":"GET","path":"/a","status":"404 -","details":"via_upstream"}}}`: true,
	} {
		var got []bool
		err := traffic.Read(strings.NewReader(line), func(e traffic.Entry, _ int) error {
			got = append(got, e.NotFound)
			return nil
		}, func(_ int, cause error) { t.Error(cause) })
		if err != nil || len(got) != 1 || got[0] != want {
			t.Errorf("%s: got %v, %v, want %t", line, got, err, want)
		}
	}
}
