package logins

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// TestKeyRotation checks that each key is published before it signs, and until its last token has expired.
func TestKeyRotation(t *testing.T) {
	var keys []*logv1.LoginKey
	start := time.Unix(2e9, 0)
	published, lastSigned := map[string]time.Time{}, map[string]time.Time{}
	for now := start; now.Sub(start) < 60*24*time.Hour; now = now.Add(time.Hour) {
		kept, signsFrom, add := planKeys(keys, now)
		if keys = kept; add {
			keys, published[now.String()] = succeed(keys, &logv1.LoginKey{Id: now.String(), SignsFrom: timestamppb.New(signsFrom)}), now
		}
		id := currentKey(keys, now).GetId()
		if lastSigned[id] = now; published[id] != start && now.Sub(published[id]) < keyNotice {
			t.Fatalf("the key from %s signs at %s", id, now)
		}
		for id, at := range lastSigned {
			if now.Sub(at) <= longestLogin && published[id].Before(keys[0].GetSignsFrom().AsTime().Add(-keyNotice)) {
				t.Fatalf("the key from %s is gone at %s", id, now)
			}
		}
	}
	if len(published) != 9 || len(keys) > 3 {
		t.Errorf("60 days had %d keys, of which %d remain", len(published), len(keys))
	}
}
