package policy_test

import (
	"slices"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestExpiredWebSocketGrant checks that the caller's proxy loses the rule, which ends the rule's open WebSockets.
func TestExpiredWebSocketGrant(t *testing.T) {
	end, web := time.Now().Add(time.Hour).UTC(), spec.Ref{Namespace: "shop", Name: "web"}
	_, ix := validSpec(t, oneDocument("Workload", "shop/web", "")+grantedExternal("shop/api", "hosts: [api.example], port: 443, credential: key")+
		oneDocument("Credential", "shop/key", "hosts: [api.example], aws: {service: execute-api, region: eu-west-1}")+
		oneDocument("Grant", "shop/live", `from: {workloads: [web]}, to: {services: [api], upgrades: [websocket]}, until: "`+end.Format(time.RFC3339)+`"`))
	expired, changed := ix.WithoutExpired(end)
	if before, after := ix.Externals(web)[0].Rules, expired.Externals(web)[0].Rules; len(before) != 2 || len(after) != 1 || after[0].Upgrades != nil {
		t.Errorf("got the rules %v before the expiration and %v after it, want the second list without the upgrade", before, after)
	}
	if got := expired.Touched(ix, changed); !slices.Contains(got, web) {
		t.Errorf("the expiration affects %v, want %s", got, web)
	}
	if !slices.ContainsFunc(ix.Lint(), func(w policy.Warning) bool { return w.Code == spec.WarnSignedUpgrade }) {
		t.Errorf("got the warnings %v, want %s", ix.Lint(), spec.WarnSignedUpgrade)
	}
}
