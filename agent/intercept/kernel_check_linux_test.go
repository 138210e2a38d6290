//go:build system && linux

package intercept

import (
	"reflect"
	"slices"
	"strings"
	"testing"
)

// settingsOnly returns the rules that an agent knows before it has enrolled.
func settingsOnly() Rules {
	return Rules{
		Workload: "shop/api", Users: []uint32{api}, Exempt: []uint32{neighbor}, EnvoyUsers: []uint32{neighbor}, ProxyGroups: []uint32{neighbor},
		Containers: &Containers{Interfaces: []string{"br-api"}},
	}
}

// TestEveryFeatureIsTried fails if a new field of Rules lacks a sample value.
func TestEveryFeatureIsTried(t *testing.T) {
	exceptions := []string{
		"ByAddress", "PassOther6", "RecordsUDP", "Down", "AtBoot", "DualStack", // these need no other kind of rule
		"Resolver", "Resolver6", // agents no longer set these
		"Checked", "NotListening", // CheckConnects tries its own rules, which are optional
	}
	for field, value := range reflect.ValueOf(settingsOnly().withEveryFeature()).Fields() {
		if field.IsExported() && value.IsZero() && !slices.Contains(exceptions, field.Name) {
			t.Errorf("withEveryFeature does not set %s", field.Name)
		}
	}
}

// TestTryAll imitates kernels that lack one expression each.
func TestTryAll(t *testing.T) {
	setUp(t)
	open(t, fullRules())
	before, _ := (querier{}).generation()
	if err := openEmpty(t).TryAll(settingsOnly()); err != nil {
		t.Errorf("beside another workload: %v", err)
	}
	for _, p := range []*part{&notToThisHost, &reset, &rejected, &unreachable, &setMark, &dialedLoopback, &closing, &leased} {
		real := *p
		p.code = expression("nothing")
		err := openEmpty(t).TryAll(settingsOnly())
		if *p = real; err == nil || !strings.Contains(err.Error(), "the kernel lacks") || !strings.Contains(err.Error(), real.text) {
			t.Errorf("without %q: got %v, want an error that names it", real.text, err)
		}
	}

	// A kernel without labels responds to them as this one does to an unknown key.
	real := acceptProbe
	defer func() { acceptProbe = real }()
	acceptProbe = rule{{"an unknown key", conntrack(200)}}
	table := openEmpty(t)
	if err := table.TryAll(settingsOnly()); err != nil || !table.lacksLabels {
		t.Errorf("without labels: got %v, want the rules without them", err)
	}
	if after, _ := (querier{}).generation(); !slices.Equal(before, after) {
		t.Error("the trial has changed the ruleset")
	}
}
