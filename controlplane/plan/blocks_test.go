package plan_test

import (
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestBlocks(t *testing.T) {
	type list = []string
	const (
		open  = "Grant shop/db {from: {workloads: [web, batch]}, to: {services: [db]}}"
		web   = "Block shop/w {workloads: [web], reason: leak}"
		batch = "Block shop/b {workloads: [batch], reason: loop}"
	)
	for name, test := range map[string]struct{ before, after, want list }{
		"added":            {list{open}, list{open, web}, list{"block:shop/w (reason: leak)"}},
		"removed":          {list{open, web}, list{open}, list{"block:shop/w (reason: leak)"}},
		"one per caller":   {list{open}, list{open, web, batch}, list{"block:shop/b for shop/batch (reason: loop)", "block:shop/w for shop/web (reason: leak)"}},
		"without a grant":  {list{open}, list{web}, list{"block:shop/w for shop/web (reason: leak)"}},
		"an earlier Block": {list{open, web}, list{web}, nil},
	} {
		var got list
		p := makePlan(t, test.before, test.after)
		for _, r := range slices.Concat(p.Allowed, p.Denied) {
			for _, b := range r.Blocks {
				got = append(got, b.Text(func(s string) string { return s }))
			}
		}
		if diff := cmp.Diff(test.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

// TestUserBlock checks that a Block for a user changes only that user's requests, whether or not the callee verifies JWTs.
func TestUserBlock(t *testing.T) {
	const (
		block = "Block mesh/eve {users: {provider: corp, subjects: [eve]}, reason: left}"
		open  = "Grant shop/g {from: {workloads: [web]}, to: {services: [orders], methods: [GET]}}"
		users = "Grant shop/g {from: {workloads: [web], users: {provider: corp}}, to: {services: [orders], methods: [GET]}}"
	)
	for grant, want := range map[string]string{
		open:  " web > orders: GET; if the request has a JWT from corp; if the user's sub claim matches eve",
		users: " web > orders: GET; if the request has a valid JWT from corp; if the user's sub claim matches eve",
	} {
		without, with := []string{corp, grant}, []string{corp, grant, block}
		if diff := cmp.Diff([]string{"-" + want}, lines(makePlan(t, without, with))); diff != "" {
			t.Errorf("adding the Block to %s (-want +got):\n%s", grant, diff)
		}
		if diff := cmp.Diff([]string{"+" + want}, lines(makePlan(t, with, without))); diff != "" {
			t.Errorf("removing the Block from %s (-want +got):\n%s", grant, diff)
		}
	}
}
