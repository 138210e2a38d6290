package learn

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/net/wellknown"
)

// This file names the recorded calls that may fail although they get a Grant, and the Grants that allow more than they seem to.

// unreadMarker stands for the warning about unread requests until all of their destinations are known.
const unreadMarker = "unread"

// warningsFor returns the warnings about the calls to a kind of service, which are sorted by port.
func (x *destinations) warningsFor(s server, kind string, uses []use) (out []string) {
	const alternative = "remove the proxy setting from the application and record its real destinations; " +
		"if the calls must leave through that proxy, set forwardProxy in the Mesh"
	for _, first := range slices.CompactFunc(slices.Clone(uses), func(a, b use) bool { return a.port == b.port }) {
		here := slices.DeleteFunc(slices.Clone(uses), func(u use) bool { return u.port != first.port })
		has := func(f func(use) bool) bool { return slices.ContainsFunc(here, f) }
		warn := func(format string, args ...any) {
			out = append(out, s.dial(first).String()+" "+fmt.Sprintf(format, args...))
		}
		switch {
		case has(func(u use) bool { return u.method == "CONNECT" }):
			warn("is a forward proxy, so its Grant opens every host that the proxy can reach; %s", alternative)
		case likelyProxy(s, first.port):
			warn("looks like a forward proxy, so its Grant opens every host that the proxy can reach; %s", alternative)
		case has(func(u use) bool { return u.otherHost }):
			warn("received requests for other hosts; if it is a forward proxy, its Grant opens every host that it can reach, so %s", alternative)
		case forwardsBytes(kind) && !wellknown.LateTLS(first.port) && has(func(u use) bool {
			return u.sentFirst != policy.SentByServer && u.protocol != policy.TLS && u.method == "" && !u.http2
		}):
			warn("gets a TCP Service, whose contents are not checked; if the server is a forward proxy, the Grant opens every host that it can reach")
		}
		if callers := callersOf(here, func(u use) bool { return u.chosenSource }); callers != "" {
			warn("was called by %s from a source address that the application chose, but calls to a Service leave from the address that the "+
				"host's routes select; if the server admits only the chosen address, add a route such as \"ip route add SERVER via GATEWAY src SOURCE\"", callers)
		}
		if s.host == "" {
			continue
		}
		if !forwardsBytes(kind) && !has(func(u use) bool { return !u.direct }) {
			warn("is presumed to use %s, because its connections bypass the proxy; if it does not, reopen them and run suggest again", strings.ToUpper(first.protocol))
		}
		if callers := callersOf(here, func(u use) bool { return neverResolved(u, here) }); callers != "" {
			warn("was called by %s at an address that no DNS response had returned for that name; the proxy connects to the name, "+
				"so the calls fail unless the name resolves to the same server", callers)
		}
		if !forwardsBytes(kind) && has(use.unparsed) {
			x.unread, out = append(x.unread, s.dial(first).String()), append(out, unreadMarker)
		}
	}
	return out
}

// callersOf lists the callers of the matching calls.
func callersOf(uses []use, match func(use) bool) string {
	var callers []string
	for _, u := range uses {
		if match(u) {
			callers = append(callers, u.caller.String())
		}
	}
	return strings.Join(sortedSet(callers), ", ")
}

// neverResolved reports whether a caller has made all of its calls to a port without resolving the server's name.
func neverResolved(u use, all []use) bool {
	return u.unresolved && !slices.ContainsFunc(all, func(v use) bool { return v.caller == u.caller && v.port == u.port && !v.unresolved })
}

// warnOfUnread replaces each unreadMarker with one warning that names all destinations.
func (x *destinations) warnOfUnread() {
	warning := "the proxy did not read the requests to " + strings.Join(sortedSet(x.unread), ", ") + "; they fail if the server is a forward proxy, " +
		"or if they have another Host or an upgrade other than WebSocket; for such a server, set \"protocol: tcp\" and remove the WebSocket Grant"
	for i := range x.changes {
		if c := &x.changes[i]; slices.Contains(c.Warnings, unreadMarker) {
			c.Warnings = append(slices.DeleteFunc(c.Warnings, func(w string) bool { return w == unreadMarker }), warning)
		}
	}
}
