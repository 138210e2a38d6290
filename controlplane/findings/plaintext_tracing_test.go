package findings_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/findings"
)

func TestPlaintextTracing(t *testing.T) {
	const exception = "\nException mesh/e {finding: reserved-address, subject: mesh, peers: [127.0.0.1/32], owner: o, reason: r, until: 2100-01-01T00:00:00Z}"
	for url, want := range map[string]bool{
		"http://otel.example:4317": true, "http://10.0.0.1:4318": true, "http://otel.obs.svc:4317": true,
		"https://otel.example": false, "http://otel.obs.mesh": false, "http://127.0.0.1:4317": false, "http://localhost:4317": false,
	} {
		r := findings.Audit(input(t, `Mesh mesh/mesh {trustDomain: shop.example, tracing: {collector: "`+url+`"}}`+exception))
		if got := names(of(r, "plaintext-tracing")); (got == "plaintext-tracing Mesh mesh/mesh") != want {
			t.Errorf("%s: findings %q, want a finding: %t", url, got, want)
		}
	}
}
