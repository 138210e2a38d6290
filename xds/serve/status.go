package serve

import (
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/ztmesh/ztmesh/xds"
)

// ProxyStatus describes the configuration that a connected proxy has received and accepted. If the proxy has
// several ADS streams, the status refers to the newest stream.
type ProxyStatus struct {
	Instance string
	Since    time.Time // when the stream's first request arrived

	AckedAt time.Time // when the proxy last became fully ACKed; zero if never
	Nacks   []Nack    // resources that the proxy currently rejects, sorted by type and name

	// Sent, Acked and Enforced track the delivery of the complete configuration, by revision:
	//   - Sent: the server has sent the configuration to the proxy.
	//   - Acked: the proxy has ACKed the configuration.
	//   - Enforced: the agent has confirmed that the configuration is active.
	//
	// The complete configuration includes all listeners, clusters, routes, extensions and gates. It also
	// includes the endpoints and secrets that the proxy subscribes to.
	Sent, Acked, Enforced Progress

	// BlocksAcked is the newest revision passed to ExpectBlocks for which the proxy has ACKed all resources that carry
	// Blocks. It is 0 if there is no such revision.
	BlocksAcked uint64

	// Rest tracks the delivery of the configuration without the resources in Nacks. It is nil if the proxy
	// rejects nothing, or if the proxy rejects so many resources that Nacks may be incomplete.
	Rest *RestStatus

	// Agent is true if the proxy has an agent that can confirm which configuration is active.
	//
	// Differs lists the parts of the configuration that were not yet active at the agent's last check. Each
	// entry names either a resource that was still warming, or a resource type that had missing or outdated
	// resources. If the proxy is late with its ACK, the entries name the resources that it lacks instead.
	Agent   bool
	Differs []string
	// NotListening lists the served ports whose application is not listening, as reported by the agent.
	NotListening []string
	// InterceptionError is why the agent cannot install its interception rules. InterceptionPending is true if the host or pod needs
	// such rules, and the agent has never confirmed this stream's configuration or has failed its latest check.
	InterceptionError   string
	InterceptionPending bool
	// Withheld is the list from SetWithheld.
	Withheld []xds.Source

	// Trust is the version of the trust bundle that the proxy has accepted. The field is empty until the
	// proxy has accepted all of its subscribed secrets.
	Trust string

	// Features is the result of Fleet.Features.
	Features xds.Features
	// ChecksSocket is the result of xds.ChecksSocketOf. Like Features, it stays the same while the proxy is connected.
	ChecksSocket string
	// EnvoyVersion is the version that the proxy reports, such as "1.40.2". It is empty if the proxy reports none.
	EnvoyVersion string
}

// RestStatus is a proxy's progress on the resources that it does not reject. The fields have the same meaning as
// in ProxyStatus.
type RestStatus struct {
	Acked, Enforced Progress
}

// Progress records the revisions for which a proxy has met a condition, such as "all resources are ACKed". If
// a revision does not affect the proxy, the proxy meets the condition for that revision immediately.
type Progress struct {
	Current   bool   // the condition is true for the newest revision
	Revision  uint64 // if Current is false, the newest revision for which the condition was true
	Spans     []Span // periods during which the condition was true, oldest first; read-only
	Truncated bool   // older spans were dropped
}

// Nack describes a resource that a proxy has rejected. The proxy keeps using the previous version of the
// resource.
type Nack struct {
	TypeURL  string
	Resource string
	Version  string
	Message  string    // Envoy's error message, limited to 1 KiB of printable text
	When     time.Time // when the proxy first rejected this version on the current stream
}

// maxMessage limits the length of stored messages from Envoy, in bytes.
const maxMessage = 1024

// maxNacks is the maximum number of NACKs reported in one proxy's status.
const maxNacks = 100

// sanitize truncates text received from a peer and removes characters that could corrupt logs or terminals.
func sanitize(message string) string {
	cut := false
	if len(message) > maxMessage {
		message, cut = message[:maxMessage], true
	}
	message = strings.Map(func(r rune) rune {
		switch {
		case r == utf8.RuneError:
			return -1
		case unicode.IsSpace(r):
			return ' '
		case !unicode.IsPrint(r):
			return -1
		}
		return r
	}, message)
	if cut {
		message += "…"
	}
	return message
}

// maxSpans is the maximum number of spans that a progress value keeps.
const maxSpans = 16

// Span is a period during which a proxy continuously met a condition, such as "all resources are ACKed" (see
// Progress). The period starts at the time in the From field. LastRevision is the last revision for which the
// condition was true in that period.
type Span struct {
	From         time.Time
	LastRevision uint64 // 0 if the condition is still true
}

// The progress type tracks the newest revision for which a proxy has met a condition, such as "all resources
// are ACKed".
type progress struct {
	current   bool   // the condition is true for the newest revision
	revision  uint64 // if current is false, the newest revision for which the condition was true
	spans     []Span // oldest first; at most maxSpans
	truncated bool   // older spans were dropped
}

// start records that the condition became true at the given time.
func (p *progress) start(now time.Time) {
	if p.current {
		return
	}
	p.current = true
	if len(p.spans) == maxSpans {
		p.spans, p.truncated = p.spans[1:], true
	}
	p.spans = append(p.spans[:len(p.spans):len(p.spans)], Span{From: now})
}

// stop records that the condition is true only up to the given revision.
func (p *progress) stop(revision uint64) {
	if p.current {
		p.current, p.revision = false, revision
		spans := append([]Span(nil), p.spans...) // copy, because a ProxyStatus may still refer to the old slice
		spans[len(spans)-1].LastRevision = max(revision, 1)
		p.spans = spans
		return
	}
	p.revision = min(p.revision, revision)
}

func (p progress) export() Progress { return Progress{p.current, p.revision, p.spans, p.truncated} }
