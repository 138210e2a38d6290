package logins

import (
	"strings"
	"testing"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

func TestSelectInstance(t *testing.T) {
	id := func(digit string) string { return strings.Repeat(digit, 32) }
	var instances []*edgev1.ListedInstance
	for _, i := range []*logv1.Instance{
		{Id: id("0"), Name: id("1")},
		{Id: id("1"), Name: "web.eu.example", Address: "10.0.0.1"},
		{Id: id("2"), Name: "web.us.example", Withdrawn: true},
		{Id: id("3"), Name: "claimed", Pod: &logv1.Pod{Name: "unready-0"}},
		{Id: id("4"), Name: "old.example", State: logv1.InstanceState_INSTANCE_STATE_LEAVING},
		{Id: id("5"), Name: "bare", Proxyless: true},
		{Id: id("6"), Name: "web"},
		{Id: id("7"), Name: "cut-off", Withdrawn: true, Standby: &logv1.Standby{}},
		{Id: id("8"), Name: "outdated", Withdrawn: true, Standby: &logv1.Standby{Ended: "outdated"}},
	} {
		instances = append(instances, listedInstance(i))
	}
	for selector, want := range map[string]string{
		"web.eu.example": id("1"), "10.0.0.1": id("1"), id("1"): id("1"), "unready-0": id("3"), "33333333": id("3"),
		"web": "matches 3 instances", "3333": "has no instance", "claimed": "has no instance",
		"web.us.example": "is disconnected", "old": "is draining", "bare": "has no proxy", "cut-off": id("7"), "outdated": "is disconnected",
	} {
		found, problem := selectInstance(instances, selector, "db.shop.mesh")
		if problem == nil && found[0].Id != want || problem != nil && (len(want) == 32 || !strings.Contains(problem.Message, want)) {
			t.Errorf("selecting %s: got %v and %v, want %s", selector, found, problem, want)
		}
	}
}
