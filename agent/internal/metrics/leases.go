package metrics

import "github.com/ztmesh/ztmesh/internal/wire/leasecall"

// writeLeases names no service or user, because these metrics do not require the token.
func (p *Proxy) writeLeases(out output) {
	for _, kind := range leasecall.Kinds() {
		out.gauge("leases", "The open streams that the agent can end.", float64(p.Leases.Open[kind]), "kind", kind)
	}
	out.gauge("leases_unverified", "The open streams that no connected server has evaluated.", float64(p.Leases.Unverified))
	for _, cause := range leasecall.Causes() {
		out.counter("leases_ended_total", "Open streams that the agent ended because they lost their authorization.", p.Leases.Ended[cause], "cause", cause)
	}
}
