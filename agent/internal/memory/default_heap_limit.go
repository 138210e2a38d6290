// Package memory keeps the agent's Envoy within the memory that is available to it. It chooses the limit of Envoy's
// heap, bounds the kernel's send queues, and resets stalled connections when the heap nears the limit.
package memory

import "github.com/KimMachineGun/automemlimit/memlimit"

// reserve is the part of a cgroup's limit that is left for the agent, for socket buffers, and for Envoy's memory outside
// its heap.
const reserve = 64 << 20

// DefaultHeap returns the limit of Envoy's heap in bytes, or 0 if the size of the memory is unknown. The limit of the
// agent's cgroup applies only if Envoy shares that cgroup.
func DefaultHeap(sharesCgroup bool) uint64 {
	host, _ := memlimit.FromSystem() // 0 after an error
	var cgroup uint64
	if sharesCgroup {
		cgroup, _ = memlimit.FromCgroup() // 0 if there is no limit
	}
	return heapWithin(cgroup, host)
}

// heapWithin leaves half of the host's memory to the application. Either size is 0 if it is unknown.
func heapWithin(cgroup, host uint64) uint64 {
	heap := cgroup - min(reserve, cgroup/4)
	if cgroup == 0 || host != 0 && host/2 < heap {
		return host / 2
	}
	return heap
}
