package names_test

import (
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/identity/names"
)

func TestParsePortRange(t *testing.T) {
	for text, want := range map[string]bool{
		"1-65535": true, "50000-50100": true,
		"": false, "80": false, "80-80": false, "0-80": false, "90-80": false, "1-65536": false, "080-90": false, "80 - 90": false, "+80-90": false, "1-2-3": false,
	} {
		if _, got := names.ParsePortRange(text); got != want {
			t.Errorf("ParsePortRange(%q) = %t, want %t", text, got, want)
		}
	}
}

func TestPortSet(t *testing.T) {
	a := names.NewPortSet([]uint32{65535, 21, 101}, names.PortRange{First: 50, Last: 100}, names.PortRange{First: 60, Last: 70})
	b := names.NewPortSet([]uint32{1, 65535}, names.PortRange{First: 55, Last: 100})
	for _, c := range []struct {
		name string
		got  names.PortSet
		want []string
	}{
		{"NewPortSet", a, []string{"21", "50-101", "65535"}},
		{"Intersect", a.Intersect(b), []string{"55-100", "65535"}},
		{"Without", a.Without(b), []string{"21", "50-54", "101"}},
		{"Without nothing", a.Without(nil), a.Strings()},
		{"Without itself", a.Without(a), nil},
	} {
		if got := c.got.Strings(); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}
