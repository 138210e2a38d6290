package leases

import (
	"cmp"
	"container/heap"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
)

const (
	// maxBytes limits the memory for the leases of one instance. See share for the leases that end beyond it.
	maxBytes = 256 << 20
	// leaseOverhead estimates the memory that a lease takes in addition to its message.
	leaseOverhead = 1 << 10
)

// A share counts the memory of a group of leases. The shares of a table form a tree with a level for each element of a
// sharePath, and with the leases as leaves. When the table is full, it follows the largest shares to the lease that must
// end. Each group can therefore use all free memory, but cannot keep another group from getting as much as it has.
type share struct {
	parent *share
	name   string
	index  int // in parent.parts
	bytes  int

	lease  *lease // set only for a leaf
	parts  shareHeap
	byName map[string]*share
}

// A sharePath names a namespace, a host or a caller in that namespace, and a user.
type sharePath [3]string

// path returns the groups that a lease belongs to. A gateway's namespaces are those of its backends, and a workload's are
// those of its callers.
func (l *lease) path() sharePath {
	if l.service.Namespace != "" {
		host, _, _ := strings.Cut(strings.ToLower(l.request.Authority), ":")
		if l.request.TCP {
			host = l.service.Name
		}
		return sharePath{l.service.Namespace, cmp.Or(l.wildcard, strings.TrimSuffix(host, ".")), l.user()}
	}
	if l.peer == "" {
		return sharePath{"", l.request.Source.String(), l.user()}
	}
	namespace, _, _ := strings.Cut(l.peer, "/sa/")
	return sharePath{namespace, l.peer, l.user()}
}

// user identifies the user of a lease, or returns "" for an anonymous one. Only a verified token names a user, so that
// nobody can charge streams to somebody else. Until then, a login token stands for itself.
func (l *lease) user() string {
	for _, tok := range []*token{l.login, l.bearer} {
		switch {
		case tok == nil:
		case tok.value.State == policy.TokenValid:
			subject, _ := tok.value.Claims["sub"].(string)
			return tok.value.Provider + "/" + subject
		case tok.version == 0 && tok.login:
			return tok.text
		}
	}
	return ""
}

// add adds a lease below the root, and returns its leaf.
func (s *share) add(l *lease) *share {
	for _, name := range l.path() {
		if s.byName[name] == nil {
			if s.byName == nil {
				s.byName = map[string]*share{}
			}
			s.byName[name] = &share{parent: s, name: name}
			heap.Push(&s.parts, s.byName[name])
		}
		s = s.byName[name]
	}
	leaf := &share{parent: s, lease: l}
	heap.Push(&s.parts, leaf)
	leaf.grow(l.size)
	return leaf
}

// grow changes the size of a share and of its ancestors, and removes those that become empty.
func (s *share) grow(bytes int) {
	for s.bytes += bytes; s.parent != nil; s = s.parent {
		if s.parent.bytes += bytes; s.bytes > 0 {
			heap.Fix(&s.parent.parts, s.index)
		} else {
			heap.Remove(&s.parent.parts, s.index)
			delete(s.parent.byName, s.name)
		}
	}
}

// largest returns the lease that the largest shares lead to. The share must not be empty.
func (s *share) largest() *lease {
	for s.lease == nil {
		s = s.parts[0]
	}
	return s.lease
}

// shareHeap implements heap.Interface. Its first element is the largest share, or the newest of the largest leases.
type shareHeap []*share

func (h shareHeap) Len() int { return len(h) }

func (h shareHeap) Less(i, j int) bool {
	if a, b := h[i], h[j]; a.bytes == b.bytes && a.lease != nil {
		return a.lease.id > b.lease.id
	}
	return h[i].bytes > h[j].bytes
}

func (h shareHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = i, j
}

func (h *shareHeap) Push(s any) {
	s.(*share).index = len(*h)
	*h = append(*h, s.(*share))
}

func (h *shareHeap) Pop() any {
	last := len(*h) - 1
	s := (*h)[last]
	(*h)[last], *h = nil, (*h)[:last]
	return s
}
