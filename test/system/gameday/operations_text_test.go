//go:build system

package gameday

import (
	"strings"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// commandLikeHeader would make Envoy reject the gateway's route table if it evaluated the value.
const commandLikeHeader = `responseHeaders: {set: {x-note: '%DYNAMIC_METADATA(["\u0025UNKNOWN\u0025"])%'}}, `

func (d *day) lacksCommandLikeHeader() bool {
	return !strings.Contains(d.documents[ordersRoute], commandLikeHeader)
}

// setCommandLikeHeader sets the header in the namespace shop. A later change to the route of bank must still take effect.
func (d *day) setCommandLikeHeader() {
	d.do(d.applying(zttest.Documents{ordersRoute: strings.ReplaceAll(d.documents[ordersRoute], "to: [", commandLikeHeader+"to: [")}))
	d.do(d.applying(d.otherRelease()))
}
