package capability

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// keysOf returns the sorted keys of the capabilities in a set.
func keysOf(s Set) (keys []string) {
	for _, c := range Table {
		if *c.Field(&s) {
			keys = append(keys, c.Key)
		}
	}
	slices.Sort(keys)
	return keys
}

// TestEveryFieldHasOneRow checks that no field of Set is missing from the node metadata, or shares a key with another.
func TestEveryFieldHasOneRow(t *testing.T) {
	for field := range reflect.TypeFor[Set]().Fields() {
		var s Set
		reflect.ValueOf(&s).Elem().FieldByIndex(field.Index).SetBool(true)
		if keys := keysOf(s); len(keys) != 1 {
			t.Errorf("Set.%s has the rows %q, want exactly one row in Table", field.Name, keys)
		}
	}
}

// TestRows checks that every row is complete, and that its hosts have its prerequisites whenever they have the capability.
func TestRows(t *testing.T) {
	earlier := map[string]Capability{}
	for i, c := range Table {
		if _, taken := earlier[c.Key]; taken || c.Key == "" {
			t.Errorf("row %d has the key %q, want a unique key", i, c.Key)
		}
		if c.Since == Release8df4afc || c.On == 0 || c.Without == "" {
			t.Errorf("%s must set Since, On and Without", c.Key)
		}
		if i > 0 && c.Since < Table[i-1].Since {
			t.Errorf("%s follows a row of a later release", c.Key)
		}
		for _, key := range c.Requires {
			if required, ok := earlier[key]; !ok {
				t.Errorf("%s requires %s, which is not in an earlier row", c.Key, key)
			} else if c.On&^required.On != 0 || required.When > c.When {
				t.Errorf("%s requires %s, which some of its hosts lack", c.Key, key)
			}
		}
		earlier[c.Key] = c
	}
}

// TestReleasedKeys checks the table against the keys that each release added to its bootstrap configurations. Released
// proxies keep sending these keys, so never change the lists.
func TestReleasedKeys(t *testing.T) {
	var agents, agentless []string
	for release, added := range []struct{ agents, agentless string }{
		Release5dc71841: {"cuts_silent intercepts internal_listeners pod spire", "internal_listeners spire"},
		Release624cc9fd: {
			"caller_address counts_traffic holds_credentials on_demand serves_edge socket_load_balancing sorts_egress transparent",
			"counts_traffic",
		},
		ReleaseC678d4a8: {
			"checks_listening crosses_networks dual_stack holds_certificates isolates_streams leases_responses optimizes_edge " +
				"port_ranges reaches_targets records_people replaces_tokens reports_senders terminates_tls",
			"crosses_networks isolates_streams",
		},
	} {
		agents, agentless = append(agents, strings.Fields(added.agents)...), append(agentless, strings.Fields(added.agentless)...)
		for host, want := range map[Host][]string{Agents: agents, Agentless: agentless} {
			if diff := cmp.Diff(slices.Sorted(slices.Values(want)), keysOf(Of(Release(release), host, Optional))); diff != "" {
				t.Errorf("release %d, hosts %04b: the keys differ (-released +table):\n%s", release, host, diff)
			}
		}
	}
}
