package xds_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

func TestStandby(t *testing.T) {
	type E = xds.Endpoint
	for name, c := range map[string]struct {
		eps  []E
		want string // for a caller in the zone n
	}{
		"only standby endpoints": {[]E{{Address: "a", Standby: 1, Zone: "n"}, {Address: "b", Standby: 1, Zone: "s"}}, "0/n: a; 1/s: b"},
		"beside a ready one":     {[]E{{Address: "a", Standby: 1}, {Address: "b"}}, "0/: b=2147483600 a=100"},
		"in the caller's zone":   {[]E{{Address: "a", Standby: 1, Zone: "n"}, {Address: "b", Zone: "s"}}, "0/s: b=2147483600; 0/n: a=100"},
		"the last priority": {
			[]E{{Address: "a", Standby: 1, Zone: "n", Weight: 200}, {Address: "b", Zone: "n"}, {Address: "c", Zone: "s"}},
			"0/n: b=1073741800; 1/s: c=1073741800; 1/n: a=200",
		},
		"beside a stopping one":   {[]E{{Address: "a", Standby: 1}, {Address: "b", LastResort: true}}, "0/: b=2147483600 a=100"},
		"before a reserved one":   {[]E{{Address: "a", Standby: 1}, {Address: "b", Standby: 2, LastResort: true}}, "0/: a=2147483600 b=100"},
		"at a ready one's place":  {[]E{{Address: "a", Standby: 1}, {Address: "a"}}, "0/: a"},
		"at a selectable's place": {[]E{{Address: "a", Standby: 1, Instance: "old"}, {Address: "a", Instance: "new"}}, "0/: a"},
	} {
		if got := groups(t, xds.NewAssignment("c", c.eps).ForZone("n")); got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

func TestWithoutStandby(t *testing.T) {
	eps := []xds.Endpoint{{Address: "10.0.0.1", Port: 1, Standby: 1}, {Address: "10.0.0.2", Port: 1}}
	if got, _ := xds.ReadEndpoints(xds.WithoutStandby(xds.Endpoints("c", eps).Body)); len(got) != 1 || got[0].String() != "10.0.0.2:1" {
		t.Errorf("got %v, want only the preferred endpoint", got)
	}
	eps[0].Instance, eps[1].Instance = "a", "b"
	if xds.WithoutStandby(xds.Endpoints("c"+xds.InstancesSuffix, eps).Body) != nil {
		t.Error("an instance that a tunnel can select is left out")
	}
}
