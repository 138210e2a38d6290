package reviewcmd

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// fillRandomly sets most fields of v. It uses reflection, so that TestSpool fails if the spool omits a new field.
func fillRandomly(v reflect.Value, random *rand.Rand) {
	switch {
	case random.IntN(5) == 0:
	case v.Type() == reflect.TypeFor[time.Time]():
		v.Set(reflect.ValueOf(time.Unix(0, int64(random.Uint64())).UTC()))
	case v.Type() == reflect.TypeFor[netip.Addr]():
		v.Set(reflect.ValueOf(netip.MustParseAddr([]string{"10.0.0.1", "::ffff:10.0.0.1", "fe80::1%eth0"}[random.IntN(3)])))
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			fillRandomly(v.Field(i), random)
		}
	case v.Kind() == reflect.String:
		v.SetString(strings.Repeat(fmt.Sprint("\xff", random.IntN(300)), 1+random.IntN(2)*maxSpoolNameLength))
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	default:
		v.SetUint(random.Uint64())
	}
}

func TestSpool(t *testing.T) {
	want, random := make([]traffic.Request, 300), rand.New(rand.NewPCG(trial.Seed(t), 2))
	for i := range want {
		fillRandomly(reflect.ValueOf(&want[i]).Elem(), random)
	}
	want[7].Path = strings.Repeat("/a", 100_000)
	for _, dir := range []string{t.TempDir(), filepath.Join(t.TempDir(), "missing")} {
		t.Setenv("TMPDIR", dir)
		s := newSpool()
		t.Cleanup(s.close)
		for _, r := range want {
			if err := s.add(r); err != nil {
				t.Fatal(err)
			}
		}
		if got := slices.Collect(s.all(t.Context())); !slices.Equal(got, want) || s.err != nil {
			t.Errorf("in %s, the spool returned other requests; error: %v", dir, s.err)
		}
	}
}
