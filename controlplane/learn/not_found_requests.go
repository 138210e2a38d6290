package learn

import (
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// NotFound describes the recorded requests that the suggested grants do not allow because the application responded
// with 404 or UNIMPLEMENTED. Most come from scanners and mistyped links, but a caller may also depend on such a response.
type NotFound struct {
	Count uint64 `json:"count"`
	// Requests lists the most frequent requests first, and has at most maxNotFound entries. IDs are replaced by "*".
	Requests []NotFoundRequest `json:"requests"`

	positions map[string]int    // the index of each entry in Requests
	served    map[portCall]bool // whether the suggestion allows any recorded request
}

// NotFoundRequest counts similar requests.
type NotFoundRequest struct {
	Request string `json:"request"` // the caller and the request
	Count   uint64 `json:"count"`
}

const maxNotFound = 1000

type portCall struct {
	caller  string
	service spec.Ref
	port    string
}

// setServed notes whether the suggestion allows a request.
func (n *NotFound) setServed(caller string, r traffic.Request, allowed bool) {
	if n.served == nil {
		n.served = map[portCall]bool{}
	}
	k := portCall{caller, r.Service, r.Port}
	if !n.served[k] {
		n.served[k] = allowed
	}
}

func (n *NotFound) add(caller string, r traffic.Request) {
	n.setServed(caller, r, false)
	n.Count += r.Count
	if n.positions == nil {
		n.positions = map[string]int{}
	}
	r.Path = withoutIDs(shownPath(r))
	text := caller + ": " + describe(r)
	i, known := n.positions[text]
	if !known {
		if len(n.Requests) == maxNotFound { // a scanner must not keep a repeated request out of the list
			for _, dropped := range n.Requests[maxNotFound/2:] {
				delete(n.positions, dropped.Request)
			}
			n.Requests = n.Requests[:maxNotFound/2]
		}
		i, n.Requests = len(n.Requests), append(n.Requests, NotFoundRequest{Request: text})
	}
	n.Requests[i].Count += r.Count
	for ; i > 0 && n.Requests[i-1].Count < n.Requests[i].Count; i-- {
		n.Requests[i-1], n.Requests[i] = n.Requests[i], n.Requests[i-1]
		n.positions[n.Requests[i].Request] = i
	}
	n.positions[text] = i
}

// Ports describes the callers and ports for which the suggestion allows no recorded request, because the application
// found nothing for any of them.
func (n *NotFound) Ports() []string {
	ports := map[string]bool{}
	for k, served := range n.served {
		if !served {
			ports[fmt.Sprintf("%s to %s:%s", k.caller, k.service, k.port)] = true
		}
	}
	return slices.Sorted(maps.Keys(ports))
}
