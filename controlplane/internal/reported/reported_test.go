package reported

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/internal/wire/capability"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestInStatus checks that the table marks exactly the capabilities for which the Proxy message has a field.
func TestInStatus(t *testing.T) {
	for _, c := range capability.Table {
		field := fieldOf(c)
		if exists := field != nil && field.Kind() == protoreflect.BoolKind; c.InStatus != exists {
			t.Errorf("%s has InStatus %t, want %t", c.Key, c.InStatus, exists)
		}
	}
}

func TestFill(t *testing.T) {
	got := &ztv1.Proxy{Instance: "i"}
	Fill(got, capability.Of(capability.ReleaseC678d4a8, capability.Sidecar, capability.Optional))
	want := &ztv1.Proxy{
		Instance: "i", CutsSilent: true, Spire: true, Transparent: true, CallerAddress: true, SocketLoadBalancing: true,
		CrossesNetworks: true, TerminatesTls: true, PortRanges: true,
	}
	if diff := cmp.Diff(want, got, protocmp.Transform()); diff != "" {
		t.Errorf("the status of a sidecar differs (-want +got):\n%s", diff)
	}
}

// TestIn checks that a status reveals a capability on every host of every release, whether or not it has its own field.
func TestIn(t *testing.T) {
	for _, key := range []string{"transparent", "terminates_tls", "reaches_targets", "holds_credentials"} {
		c := Named(key)
		for release := range capability.Current + 1 {
			for _, host := range []capability.Host{capability.Agentless, capability.Explicit, capability.Intercepting, capability.Sidecar} {
				for upTo := range capability.Optional + 1 {
					set, status := capability.Of(release, host, upTo), &ztv1.Proxy{}
					Fill(status, set)
					if got, want := c.In(status), *c.Field(&set); got != want {
						t.Errorf("%s in the status of %+v: got %t, want %t", key, set, got, want)
					}
				}
			}
		}
	}
}

// TestNamedRejectsHiddenCapabilities checks that a warning cannot silently depend on a capability that no status reveals.
func TestNamedRejectsHiddenCapabilities(t *testing.T) {
	for _, key := range []string{"on_demand", "dual_stack", "isolates_streams", "misspelled"} {
		t.Run(key, func(t *testing.T) {
			defer func() {
				if recover() == nil {
					t.Error("Named succeeded, want a panic")
				}
			}()
			Named(key)
		})
	}
}
