package reconcile

import (
	"runtime"
	"strconv"
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

func resource(version string) *xds.Resource {
	return &xds.Resource{Type: "type", Name: "name", Version: version}
}

// TestPoolSharesWhatIsEqual checks that the pool returns the same pointer for equal resources.
func TestPoolSharesWhatIsEqual(t *testing.T) {
	p := newPool()
	a := p.intern(resource("1"))
	if b := p.intern(resource("1")); a != b {
		t.Error("equal resources are not shared")
	}
	if c := p.intern(resource("2")); a == c {
		t.Error("resources of different versions are shared")
	}
	runtime.KeepAlive(a)
}

// TestPoolKeepsNothingAlive checks that the pool drops resources that are not referenced elsewhere.
func TestPoolKeepsNothingAlive(t *testing.T) {
	p := newPool()
	for i := range 5000 {
		p.intern(resource(strconv.Itoa(i)))
		if i%500 == 0 {
			runtime.GC()
		}
	}
	if n := len(p.resources); n > 4096 {
		t.Errorf("the pool remembers %d resources that nothing uses", n)
	}
}

func TestPoolRuntimeLayers(t *testing.T) {
	p := newPool()
	for _, closed := range [][]string{nil, {"zt.1"}, {}} {
		for _, percent := range []uint32{0, 5} {
			if got, want := p.runtimeLayer(closed, percent), xds.Runtime(closed, percent); got.Version != want.Version {
				t.Errorf("gates %v, %d%%: got version %s, want %s", closed, percent, got.Version, want.Version)
			}
		}
	}
}
