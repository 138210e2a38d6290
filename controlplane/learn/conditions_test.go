package learn_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// TestNewGrantsKeepRestrictions checks that a caller cannot get rid of a grant's conditions by using another method, or
// get a wildcard by requesting one.
func TestNewGrantsKeepRestrictions(t *testing.T) {
	j := shop(t,
		"Grant shop/users {from: {workloads: [web], users: {provider: corp}}, to: {services: [orders], methods: [GET], paths: [/admin/**]}}",
		"Grant shop/office {from: {workloads: [web]}, to: {services: [orders], methods: [GET], paths: [/export]}, when: {sourceCIDRs: [192.0.2.0/24]}}",
		"Grant shop/plain {from: {workloads: [web]}, to: {services: [orders], methods: [GET], paths: [/cart]}}")
	for call, want := range map[string]bool{
		"web POST orders /cart":        true,
		"web POST orders /admin/users": false,
		"web POST orders /export":      false,
		"web POST orders /a/**":        false,
		"web POST orders /a/*":         false,
	} {
		r := request(call)
		r.Foreign, r.Verdict = false, traffic.Denied
		l := learn.NewLearner(j, learn.Options{Denied: true})
		l.Add(r)
		if s := l.Suggest(now); (len(s.Changes) > 0) != want {
			t.Errorf("suggesting grants for %q: got %+v, want a grant: %t", call, s.Changes, want)
		}
	}
}
