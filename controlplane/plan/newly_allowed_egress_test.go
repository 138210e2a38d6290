package plan_test

import (
	"fmt"
	"testing"
)

func TestLifted(t *testing.T) {
	type list = []string
	const (
		refuse = "intercept: all, otherDestinations: refuse"
		pods   = "attest: {kubernetes: {cluster: main, serviceAccount: job}}"
		job    = "Workload shop/job {" + pods + ", " + refuse + "}"
	)
	mesh := func(entries string) string {
		return "Mesh mesh/mesh {trustDomain: td.example, refuseWithoutWorkload: [" + entries + "]}"
	}
	for name, test := range map[string]struct {
		before, after list
		want          string
	}{
		"unchanged":               {list{job}, list{job}, "[]"},
		"removed":                 {list{job}, nil, "[{no-workload shop/job}]"},
		"removed, but listed":     {list{job, mesh("'s*'")}, list{mesh("'s*'")}, "[]"},
		"removed from VMs":        {list{"Workload shop/job {" + refuse + "}"}, nil, "[]"},
		"removed while passing":   {list{"Workload shop/job {" + pods + "}"}, nil, "[]"},
		"no longer selects pods":  {list{job}, list{"Workload shop/job {" + refuse + "}"}, "[{no-workload shop/job}]"},
		"renamed":                 {list{job}, list{"Workload shop/task {" + pods + ", " + refuse + "}"}, "[]"},
		"replaced":                {list{job}, list{"Workload shop/task {" + pods + "}"}, "[{other-workload shop/job}]"},
		"passes":                  {list{job}, list{"Workload shop/job {" + pods + "}"}, "[{passes shop/job}]"},
		"the Mesh's list grows":   {list{mesh("shop")}, list{mesh("'*'")}, "[]"},
		"the Mesh's list shrinks": {list{mesh("bank, shop")}, list{mesh("shop")}, "[{namespace bank}]"},
	} {
		p := makePlan(t, test.before, test.after)
		if got := fmt.Sprint(p.Lifted); got != test.want {
			t.Errorf("%s: the plan lifts %s, want %s", name, got, test.want)
		}
	}
}
