package disk

import (
	"sync"

	"github.com/hashicorp/raft"
)

// Size limits of the recentEntries cache.
const (
	maxRecent      = 1024
	maxRecentBytes = 32 << 20 // total payload size; the newest entry is cached regardless of its size
)

// recentEntries caches the last entries of the log in decrypted form. Raft rereads each entry several times:
// to send it to each follower, to apply it, and to look up its term when sending the next entry.
//
// The cache contains only entries that are also on disk. It is cleared whenever entries are deleted or a
// write fails, so the disk remains the source of truth. raft.LogCache is unsuitable because it has no byte
// limit and keeps the futures of proposals in memory.
type recentEntries struct {
	mu      sync.Mutex // guards the fields below
	entries []raft.Log // entries with consecutive indexes; their payloads must not be modified
	bytes   int        // the total size of the payloads
}

// get copies the entry at index into *to, and reports whether the entry was cached.
func (r *recentEntries) get(index uint64, to *raft.Log) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := len(r.entries); n == 0 || index < r.entries[0].Index || index > r.entries[n-1].Index {
		return false
	}
	*to = r.entries[index-r.entries[0].Index]
	return true
}

// The add method caches entries that have been stored on disk. It caches copies, because Raft embeds each
// original entry in the future of its proposal. Caching the original would keep that future and its result in
// memory.
func (r *recentEntries) add(entries []*raft.Log) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range entries {
		if n := len(r.entries); n > 0 && e.Index != r.entries[n-1].Index+1 {
			r.entries, r.bytes = nil, 0
		}
		r.entries = append(r.entries, *e)
		r.bytes += len(e.Data)
	}
	drop := 0
	for n := len(r.entries); n-drop > maxRecent || n-drop > 1 && r.bytes > maxRecentBytes; drop++ {
		r.bytes -= len(r.entries[drop].Data)
		r.entries[drop] = raft.Log{} // Release the payload, because the backing array stays in use.
	}
	r.entries = r.entries[drop:]
}

// clear empties the cache.
func (r *recentEntries) clear() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.entries, r.bytes = nil, 0
}
