package logins

import (
	"testing"
	"time"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// TestStrikes replays the rechecks of two sessions. In a script, "x" is an ambiguous failure of the first session. The
// second session, which another server keeps, has a success for "." and a success after a failure for "r". A session of
// another connector has a success for "o".
func TestStrikes(t *testing.T) {
	for name, test := range map[string]struct {
		script string
		want   int
	}{
		"removed user":                      {"x.x.x.x", 3},
		"outage":                            {"..xxxxxxxxxxxx", 0},
		"outage of one connector":           {"xoxoxoxox", 0},
		"many successes are one strike":     {"x..........x", 1},
		"another login recovers first":      {"xxxrx.x.x.x.x.x", 0},
		"flapping provider":                 {"x.x.x.xrx.x.xrx.x", 0},
		"user removed during an outage":     {"xxrx......x.x", 2},
		"provider fails after some strikes": {"x.x.xxxxxxxx", 2},
	} {
		var here, there evidence
		var s suspicion
		for i, step := range test.script {
			switch now := time.Unix(int64(1000+i), 0); step {
			case 'x':
				here.setPeers([]*edgev1.GetLoginHealthResponse{{Evidence: there.report()}})
				s = here.weigh("ldap", s)
			case 'o':
				here.confirm("github", false, now)
			default:
				there.confirm("ldap", step == 'r', now)
			}
		}
		if s.strikes != test.want {
			t.Errorf("%s: the script %q led to %d strikes, want %d", name, test.script, s.strikes, test.want)
		}
	}
}
