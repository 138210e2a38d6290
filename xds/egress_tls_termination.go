package xds

import (
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
)

// If the SNI of a connection selects a service with TerminateTLS, the egress classifier forwards the connection to an
// internal listener, which terminates TLS with a certificate from the instance's CA. That listener has the filters of
// OutboundHTTP, so it authorizes the requests with the same policy and sends them to the same clusters. This file holds the
// classifier's part, and outbound_tls_termination.go holds the listener.
const (
	terminationName = "out/sort/terminate" // LDS, RDS and CDS

	terminatedServiceKey = "zt.sort.terminated" // the selected service and port; see terminatedService
	terminatedServerKey  = "zt.sort.terminated_server"
)

// hasInstanceCA reports whether the proxy can terminate the application's TLS.
func (b *builder) hasInstanceCA() bool {
	return b.c.InstanceCA != nil && b.host.TerminatesTLS && b.host.InternalListeners && b.agentCollectsEgress()
}

// terminatedService returns the value of terminatedServiceKey.
func terminatedService(service string, port uint32) string { return service + ":" + portText(port) }

// selectTermination returns the filter state values that replace the classifier's selection if the proxy terminates the
// connection. The new selection has no verdict and no service, because the requests are logged and counted instead of
// the connection. The given key holds the SNI.
func (b *builder) selectTermination(sniKey string) (values []*setstatev3.FilterStateValue) {
	const targetKey, chosenKey, perExpression = "zt.sort.target", "zt.sort.terminates", 64
	var chosen []lookupEntry
	for i := range b.c.Egress {
		if e := &b.c.Egress[i]; e.TerminateTLS && b.hasInstanceCA() {
			for _, port := range e.ports() {
				chosen = append(chosen, lookupEntry{terminatedService(e.Service, port), "true"})
			}
		}
	}
	if len(chosen) == 0 {
		return nil
	}
	const port = "+':'+string(destination.port)"
	granted := selected(kindField) + "=='" + kindHTTP + "'&&" + selected(verdictField) + " in ['" + VerdictGrant + "','" + VerdictNotInspectable + "']"
	values = append(values, b.computed(targetKey, hasState(sniKey)+"&&"+granted+"?"+selected(serviceField)+port+":''"))
	for _, expression := range lookupExpressions(stateText(targetKey), chosen, perExpression) {
		values = append(values, b.computed(chosenKey, expression))
	}
	ifChosen := func(key, expression string) *setstatev3.FilterStateValue {
		return b.computed(key, hasState(chosenKey)+"?"+expression+":''")
	}
	return append(values,
		shared(ifChosen(terminatedServiceKey, stateText(targetKey))),
		shared(ifChosen(terminatedServerKey, stateText(sniKey)+port)),
		shared(ifChosen(socketKey, stateText(socketKey))),
		ifChosen(selectionKey, "'"+selection{cluster: terminationName, kind: kindOther}.String()+"'"),
	)
}
