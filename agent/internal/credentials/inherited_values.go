package credentials

import (
	"fmt"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

// An Envoy that has outlived its agent still has values that the new agent does not know. Envoy lists the versions of its
// resources when it reconnects, so each version describes its value.

// resourceVersion returns the version under which Envoy receives a value, given the version of the resource's content.
func resourceVersion(content string, v value) string {
	if v.version == 0 {
		return content
	}
	var expires int64
	if !v.expires.IsZero() {
		expires = v.expires.Unix()
	}
	return fmt.Sprint(content, " ", v.version, " ", expires)
}

// inheritedValue describes the value behind a result of resourceVersion. The result is the zero value if Envoy has none.
func inheritedValue(resourceVersion string) (v value) {
	var expires int64
	if _, err := fmt.Sscan(resourceVersion, &v.revision, &v.version, &expires); err != nil {
		return value{}
	}
	if expires != 0 {
		v.expires = time.Unix(expires, 0)
	}
	return v
}

// keepsInherited reports whether Envoy may keep the value that it had when it subscribed. That is the case for as long
// as the earlier agent would have served the value, unless this agent has one. The caller must hold h.mu.
func (h *Holder) keepsInherited(s *subscription) bool {
	switch e := h.entries[s.secret]; {
	case s.inherited.version == 0, !s.inherited.expires.IsZero() && remaining(s.inherited.expires) <= 0:
		return false
	case e != nil: // a token stays in use until the secret yields another
		return e.latest.GetOauth() != nil && e.value.version == 0
	}
	return !h.answered && remaining(s.inheritedUntil) > 0
}

// Inherited returns a credential whose value only Envoy has, or "" if there is none.
func (h *Holder) Inherited() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	for s := range h.subscriptions {
		if h.keepsInherited(s) {
			return xds.CredentialOf(s.secret)
		}
	}
	return ""
}
