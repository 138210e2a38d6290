package resolve

// A receipt must not complete before the first lookup of a new host, because calls to the host fail until then.

// isPending reports whether a host's endpoints wait for a first lookup. h.mu must be held.
func (h *Hosts) isPending(host Host) bool {
	waits := func(name string) bool {
		l := h.names[name]
		return l != nil && l.addresses == nil && l.failure == nil && !l.abandoned
	}
	pending := waits(host.Name)
	for _, server := range h.servers {
		pending = pending || waits(server)
	}
	return pending && !host.Proxied
}

// publishPending reports the clusters that have started or stopped waiting. It considers the given clusters, and those that were
// waiting. h.mu must be held.
func (h *Hosts) publishPending(clusters ...string) {
	changes := map[string]bool{}
	for cluster := range h.pending {
		if host, exists := h.hosts[cluster]; !exists || !h.isPending(host) {
			changes[cluster] = false
			delete(h.pending, cluster)
		}
	}
	for _, cluster := range clusters {
		if host, exists := h.hosts[cluster]; exists && !h.pending[cluster] && h.isPending(host) {
			changes[cluster], h.pending[cluster] = true, true
		}
	}
	if len(changes) > 0 && h.cfg.Pending != nil {
		h.cfg.Pending(changes)
	}
}
