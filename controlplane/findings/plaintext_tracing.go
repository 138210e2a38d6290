package findings

import (
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// plaintextSpans reports a finding if spans leave the proxies' hosts without TLS.
func (a *auditor) plaintextSpans(d *spec.Document) {
	t := a.Index.Tracing()
	if t == nil || t.TLS || t.InMesh() || t.Loopback() {
		return
	}
	f := Finding{
		Message:  fmt.Sprintf("proxies send spans to %s without TLS", t.Host),
		Evidence: []string{"tracing.collector is " + d.GetMesh().GetTracing().GetCollector()},
		Fix:      a.edit(d, "use an https URL, or run the collector in the mesh and use its name below .mesh"),
	}
	if name, _, _ := t.KubernetesService(); name != "" { // the spec does not show which pods a Kubernetes Service selects
		f.Message += ", unless that Service's pods have a sidecar"
		f.Evidence = append(f.Evidence, "a Kubernetes Service name does not guarantee mutual TLS")
	}
	a.addAt(plaintextTracing, d, "spec.tracing.collector", f, fmt.Sprint(t.Host, ":", t.Port))
}
