package budget

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var now = time.Date(2030, 1, 2, 3, 4, 5, 0, time.UTC)

// certificate returns the lifetimes of an instance that has a recently stored configuration and a certificate
// that is renewed halfway through its lifetime.
func certificate(left, life time.Duration) *ztv1.Lifetimes {
	at := func(d time.Duration) *timestamppb.Timestamp { return timestamppb.New(now.Add(d)) }
	return &ztv1.Lifetimes{SvidNotAfter: at(left), SvidRenewal: at(left - life/2), NodeNotAfter: at(700 * time.Hour), StoredUntil: at(life)}
}

// TestOf checks each way in which an instance can stop working, and the resulting warning and hint.
func TestOf(t *testing.T) {
	t.Parallel()
	const h, m = time.Hour, time.Minute
	with := func(l *ztv1.Lifetimes, change func(*ztv1.Lifetimes)) *ztv1.Lifetimes {
		change(l)
		return l
	}
	for _, test := range []struct {
		what          string
		lifetimes     *ztv1.Lifetimes
		withoutAgent  bool
		ttl, target   time.Duration
		server, start time.Duration // expected budgets without any server and after a proxy restart
		least         time.Duration
		leader, ca    time.Duration // expected budgets without a leader and without the CA that signs intermediates
		warning, hint string
	}{
		{"a new certificate", certificate(24*h, 24*h), false, 24 * h, 12 * h, 24 * h, 24 * h, 12 * h, 24 * h, 100 * h, "", ""},
		{"one that is about to be renewed", certificate(12*h+m, 24*h), false, 24 * h, 12 * h, 12*h + m, 12*h + m, 12 * h, 24 * h, 100 * h, "", ""},
		{"one that is being renewed", certificate(12*h-5*time.Second, 24*h), false, 24 * h, 12 * h, 12*h - 5*time.Second, 12*h - 5*time.Second, 12 * h, 24 * h, 100 * h, "", ""},
		{"one that is renewed several times in the time of silence", certificate(time.Minute, 2*m), false, 2 * m, 0, m, m, m, 6 * m, 100 * h, "", ""},
		{"a short svidTTL", certificate(2*h, 2*h), false, 2 * h, 90 * m, 2 * h, 2 * h, h, 2 * h, 100 * h, "may have only 1h left", "set svidTTL to 3h"},
		{"a certificate from before svidTTL was raised", certificate(2*h, 2*h), false, 24 * h, 4 * h, 2 * h, 2 * h, h, 2 * h, 100 * h, "shorter lifetime than the current svidTTL setting", "replaced at 2030-01-02T04:04:05Z"},
		{
			"a renewal that fails", with(certificate(h, 24*h), func(l *ztv1.Lifetimes) { l.RenewalError = "no room" }), false, 24 * h, 0, h, h, h, h, h,
			"expires in 1h; the renewal that was due at 2030-01-01T16:04:05Z did not happen: no room", "the agent's log",
		},
		{"an ended certificate", certificate(-h, 24*h), true, 24 * h, 0, 0, 0, 0, 0, 0, "has expired", "the log of the server"},
		{"no agent", certificate(24*h, 24*h), true, 24 * h, h, 24 * h, 0, 12 * h, 24 * h, 100 * h, "has no agent", "run the proxy with ztagent"},
		{"no agent and no target", certificate(24*h, 24*h), true, 24 * h, 0, 24 * h, 0, 12 * h, 24 * h, 100 * h, "", ""},
		{
			"nothing stored", with(certificate(24*h, 24*h), func(l *ztv1.Lifetimes) { l.StoredUntil = nil }), false, 24 * h, h, 24 * h, 0, 12 * h, 24 * h, 100 * h,
			"has not stored a recent configuration", "wait two minutes",
		},
		{
			"a node certificate that ends first", with(certificate(24*h, 24*h), func(l *ztv1.Lifetimes) { l.NodeNotAfter = timestamppb.New(now.Add(13 * h)) }), false, 24 * h, h,
			24 * h, 13 * h, 12 * h, 24 * h, 24 * h, "", "",
		},
		{"an agent that does not say", nil, false, 2 * h, 0, h, h, h, 2 * h, 100 * h, "", ""},
	} {
		got := Of("shop/web", []Instance{{ID: "i1", Agent: !test.withoutAgent, Lifetimes: test.lifetimes}}, Conditions{
			Now: now, Target: test.target, SVIDTTL: test.ttl, Silence: 5 * m, Intermediate: now.Add(100 * h),
		})
		for _, d := range []struct {
			what      string
			got, want time.Duration
		}{
			{"without a server", got.WithoutControlPlane.AsDuration(), test.server},
			{"after a restart", got.AfterRestart.AsDuration(), test.start},
			{"at least", got.AtLeast.AsDuration(), test.least},
			{"without a leader", got.WithoutQuorum.AsDuration(), test.leader},
			{"without a CA", got.WithoutCa.AsDuration(), test.ca},
		} {
			if d.got != d.want {
				t.Errorf("%s: %s, %s: want %s", test.what, d.what, d.got, d.want)
			}
		}
		if (got.Warning == "") != (test.warning == "") || !strings.Contains(got.Warning, test.warning) || !strings.Contains(got.Hint, test.hint) {
			t.Errorf("%s: %q, %q", test.what, got.Warning, got.Hint)
		}
		if (got.Assumed == 1) != (test.lifetimes == nil) {
			t.Errorf("%s: %d are assumed", test.what, got.Assumed)
		}
	}
}

// TestProxyless checks that an application without a proxy gets a warning, because it needs the servers to
// authorize new requests.
func TestProxyless(t *testing.T) {
	t.Parallel()
	l := certificate(24*time.Hour, 24*time.Hour)
	l.StoredUntil = nil
	got := Of("shop/web", []Instance{{ID: "app", Agent: true, Proxyless: true, Lifetimes: l}}, Conditions{Now: now, Target: time.Hour, SVIDTTL: 24 * time.Hour})
	if got.AfterRestart.AsDuration() != 0 || !strings.HasPrefix(got.Warning, "app has no Envoy") {
		t.Errorf("%v", got)
	}
}

// TestFirst checks that a workload's budget is that of the instance that fails first, and that the budget
// names that instance.
func TestFirst(t *testing.T) {
	t.Parallel()
	got := Of("shop/web", []Instance{
		{ID: "long", Lifetimes: certificate(24*time.Hour, 24*time.Hour)},
		{ID: "short", Agent: true, Lifetimes: certificate(13*time.Hour, 24*time.Hour)},
	}, Conditions{Now: now, Target: time.Hour, SVIDTTL: 24 * time.Hour})
	if got.First != "short" || got.Until.AsTime() != now.Add(13*time.Hour) || got.AfterRestart.AsDuration() != 0 || !strings.HasPrefix(got.Warning, "long has no agent") {
		t.Errorf("%v", got)
	}
}

// TestSPIRE checks that a proxy with a SPIRE certificate stops working only if it restarts.
func TestSPIRE(t *testing.T) {
	t.Parallel()
	c := Conditions{Now: now, Target: 4 * time.Hour, SVIDTTL: 2 * time.Hour, Intermediate: now}
	got := Of("shop/web", []Instance{{ID: "a", Agent: true, SPIRE: true, Lifetimes: certificate(2*time.Hour, 2*time.Hour)}}, c)
	if got.WithoutControlPlane != nil || got.Until != nil || got.AtLeast != nil || got.WithoutQuorum != nil || got.WithoutCa != nil ||
		got.AfterRestart.AsDuration() != 2*time.Hour || !strings.Contains(got.Warning, "cannot restart") {
		t.Errorf("%v", got)
	}
	mixed := Of("shop/web", []Instance{
		{ID: "a", Agent: true, SPIRE: true, Lifetimes: certificate(2*time.Hour, 2*time.Hour)},
		{ID: "b", Agent: true, Lifetimes: certificate(time.Hour, 2*time.Hour)},
	}, c)
	if mixed.First != "b" || mixed.WithoutControlPlane.AsDuration() != time.Hour || mixed.AtLeast.AsDuration() != time.Hour {
		t.Errorf("%v", mixed)
	}
}
