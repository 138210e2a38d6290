package jwtkeys

import (
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
)

// TestKeysOverlap simulates a server's keys over several weeks. Each key must be published an hour before it
// is used, and must stay published until its last token has expired.
func TestKeysOverlap(t *testing.T) {
	t.Parallel()
	var keys []datadir.JWTKey
	made, until := map[string]time.Time{}, map[string]time.Time{}
	start := time.Unix(1_800_000_000, 0)
	for now := start; now.Before(start.Add(30 * 24 * time.Hour)); now = now.Add(10 * time.Minute) {
		next, err := renewed(keys, now)
		if err != nil {
			t.Fatal(err)
		}
		if next != nil {
			keys = next
		}
		for i, k := range keys {
			made[k.ID], until[k.ID] = k.Made, ends(keys, i)
		}
		for id, end := range until {
			known := false
			for _, k := range keys {
				known = known || k.ID == id
			}
			if known != now.Before(end) {
				t.Fatalf("after %v, a key that ends after %v is known: %v", now.Sub(start), end.Sub(start), known)
			}
		}
		if newest := keys[len(keys)-1]; now.Sub(newest.Made) > replaceAfter || len(keys) > 2 {
			t.Fatalf("after %v there are %d keys, the newest is %v old", now.Sub(start), len(keys), now.Sub(newest.Made))
		}
		if len(keys) == 2 && ends(keys, 0).Sub(keys[1].Made) != lead+identity.MaxJWTLife {
			t.Fatalf("the old key ends %v after the new one was made", ends(keys, 0).Sub(keys[1].Made))
		}
	}
	if len(made) != 5 {
		t.Errorf("there were %d keys in 30 days, want 5", len(made))
	}
}
