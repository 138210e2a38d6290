package hostnet

import (
	"log/slog"
	"net/netip"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// trackerWith returns the tracker of an instance whose host has the given listeners on port 80. A listener that
// ends in "!" belongs to a user outside the workload.
func trackerWith(instance, listeners string) *AppTracker {
	const application, stranger = 2001, 2002
	t := newAppTracker(netip.MustParseAddr(instance), []uint32{application}, slog.New(slog.DiscardHandler))
	t.list = func() (out []Socket, _ error) {
		for l := range strings.FieldsSeq(listeners) {
			address, foreign := strings.CutSuffix(l, "!")
			s := Socket{Address: netip.AddrPortFrom(netip.MustParseAddr(address), 80), UID: application}
			if foreign {
				s.UID = stranger
			}
			out = append(out, s)
		}
		return out, nil
	}
	t.refresh()
	return t
}

func TestAppAddresses(t *testing.T) {
	for _, test := range []struct {
		instance, listeners, want string
		local                     bool
	}{
		{"10.0.0.5", "", "10.0.0.5", false},
		{"10.0.0.5", "0.0.0.0", "10.0.0.5", false},
		{"10.0.0.5", "127.0.0.1 10.0.0.4 10.0.0.5", "10.0.0.5", false},
		{"10.0.0.5", "127.0.0.1 10.0.0.4", "10.0.0.4", false},
		{"10.0.0.5", "127.0.0.1 ::1", "127.0.0.1", true},
		{"10.0.0.5", "::1", "::1", true},
		{"10.0.0.5", "::", "fd7a:746d:6573:68::1", false},
		{"10.0.0.5", "127.0.0.1 10.0.0.5!", "127.0.0.1", true},
		{"10.0.0.5", "10.0.0.4!", "10.0.0.4", false},
		{"10.0.0.5", "127.0.0.7", "10.0.0.5", false}, // may be a proxy's outbound listener
		{"fd00::5", "0.0.0.0 ::", "fd00::5", false},
		{"fd00::5", "0.0.0.0", xds.CallerSource, false},
		{"127.0.0.5", "0.0.0.0", xds.CallerSource, false},
		{"127.0.0.5", "127.0.0.5", "127.0.0.5", true},
	} {
		if got := trackerWith(test.instance, test.listeners).of(80); got.address.String() != test.want || got.loopbackOnly != test.local {
			t.Errorf("instance %s, listeners %q: got %s, local %t; want %s, local %t", test.instance, test.listeners, got.address, got.loopbackOnly, test.want, test.local)
		}
	}
}

// TestAppAddressFollowsInstance checks that calls do not go to an address that the host has lost.
func TestAppAddressFollowsInstance(t *testing.T) {
	apps := trackerWith("10.0.0.5", "0.0.0.0")
	changed := apps.next()
	apps.SetInstance("10.0.0.6")
	select {
	case <-changed:
	default:
		t.Error("the new address was not signaled")
	}
	if got := apps.of(80).address.String(); got != "10.0.0.6" {
		t.Errorf("calls go to %s", got)
	}
}

// TestProbesReachWhatEnvoyReaches checks the address of a probe for an application that listens only on the pod's
// address.
func TestProbesReachWhatEnvoyReaches(t *testing.T) {
	for requested, want := range map[string]string{
		"":                            "10.0.0.5",  // the workload serves no port
		"dial/http/80 dial/health/80": "10.0.0.5",  // routing by address
		"dial/http/81 dial/health/81": "10.0.0.5",  // the same, with a separate port for probes
		"dial/http/80":                "127.0.0.1", // routing by name, or a target
		"dial/tcp/81":                 "127.0.0.1",
	} {
		apps := trackerWith("10.0.0.5", "10.0.0.5")
		for name := range strings.FieldsSeq(requested) {
			d, _ := xds.ParseDial(name)
			apps.subscribe(d)
		}
		if got := apps.direct(80).String(); got != want {
			t.Errorf("Envoy requests %q: the probe dials %s, want %s", requested, got, want)
		}
	}
}
