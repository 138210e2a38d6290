package memory

import "testing"

func TestHeapWithin(t *testing.T) {
	for _, c := range []struct {
		name               string
		cgroup, host, want uint64 // in MiB
	}{
		{"default sidecar", 512, 8192, 448},
		{"small sidecar", 128, 8192, 96},
		{"host without a cgroup limit", 0, 8192, 4096},
		{"cgroup that is larger than the host", 16384, 8192, 4096},
		{"host of unknown size", 512, 0, 448},
		{"nothing is known", 0, 0, 0},
	} {
		if got := heapWithin(c.cgroup<<20, c.host<<20) >> 20; got != c.want {
			t.Errorf("%s: the heap limit is %d MiB, want %d MiB", c.name, got, c.want)
		}
	}
}
