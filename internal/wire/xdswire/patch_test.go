package xdswire

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

// list returns n similar entries, like a list of routes.
func list(n int) (out []byte) {
	for i := range n {
		out = fmt.Appendf(out, "{name: service-%d, timeout: 15s, retries: 2, cluster: svc/team-%d/http}", i*7919%100003, i/10)
	}
	return out
}

func noise(seed uint64, n int) []byte {
	out := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(seed)}).Read(out) // never fails
	return out
}

// roundTrip checks that a patch produces the result, and returns the patch's size.
func roundTrip(t *testing.T, result, base []byte, dict *dictionary) int {
	t.Helper()
	patch := newPatch(result, base, dict)
	got, err := applyPatch([]byte("head"), patch, base, dict.data)
	if err != nil || string(got) != "head"+string(result) {
		t.Fatalf("applying a patch for %d bytes: got %d bytes and %v", len(result), len(got)-4, err)
	}
	return len(patch)
}

func TestPatchSize(t *testing.T) {
	long, entry := list(20_000), []byte("{name: new}")
	for name, c := range map[string]struct {
		result, base []byte
		limit        int
	}{
		"empty":             {nil, long, 5},
		"unchanged":         {long, long, 15},
		"appended":          {slices.Concat(long, entry), long, 30},
		"removed":           {slices.Concat(long[:5000], long[6000:]), long, 25},
		"distant changes":   {slices.Concat(entry, long[:500_003], entry, long[500_003:900_000], long[900_100:], entry), long, 100},
		"swapped halves":    {slices.Concat(long[700_001:], long[:700_001]), long, 100},
		"repeated":          {bytes.Repeat([]byte("ab"), 100_000), nil, 30},
		"no base":           {long, nil, len(long) / 5},
		"random":            {noise(1, 100_000), noise(2, 100_000), 100_100},
		"in the dictionary": {typicalResources[1000:3000], nil, 100},
	} {
		t.Run(name, func(t *testing.T) {
			if size := roundTrip(t, c.result, c.base, builtIn()); size > c.limit {
				t.Errorf("the patch has %d bytes, want at most %d", size, c.limit)
			}
		})
	}
}

// FuzzPatch checks round trips, and that a patch never turns another base into a wrong result.
func FuzzPatch(f *testing.F) {
	f.Add(list(9), []byte("inserted"), uint16(100), uint16(50))
	f.Add(list(3), list(5), uint16(0), uint16(1))
	f.Add([]byte{}, typicalResources[:300], uint16(0), uint16(0))
	f.Add(make([]byte, 200), []byte{0}, uint16(7), uint16(200))
	f.Fuzz(func(t *testing.T, base, inserted []byte, at, removed uint16) {
		start := int(at) % (len(base) + 1)
		result := slices.Concat(base[:start], inserted, base[min(start+int(removed), len(base)):], inserted[:len(inserted)/2])
		roundTrip(t, result, base, builtIn())
		roundTrip(t, base, result, noDictionary)
		if got, err := applyPatch(nil, newPatch(result, base, noDictionary), inserted, nil); err == nil && !bytes.Equal(got, result) {
			t.Errorf("another base yields %q, want an error or %q", got, result)
		}
	})
}
