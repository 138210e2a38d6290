package learn_test

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

const (
	wholeOrders    = "Grant shop/g {from: {workloads: [web, batch]}, to: {services: [orders]}}"
	narrowOrders   = "Grant shop/g {from: {workloads: [web]}, to: {services: [orders], paths: [/orders/**]}}"
	exceptedOrders = `Exception shop/e {finding: plaintext, subject: "orders:http", peers: [10.0.0.0/24], owner: o, reason: r, until: 2027-01-01T00:00:00Z}`
)

// directToOrders returns a direct connection from web at 10.0.0.2 to the HTTP port of orders.
func directToOrders() traffic.Request {
	r := request("web GET orders /")
	r.Method, r.Path, r.Direct, r.Foreign, r.Verdict = "", "", true, false, traffic.Allowed
	r.Source, r.First, r.Last = netip.MustParseAddr("10.0.0.2"), now.Add(-time.Hour), now.Add(-time.Minute)
	return r
}

func TestSuggestForDirectConnections(t *testing.T) {
	for name, test := range map[string]struct {
		docs []string
		want []string // the callers that may send a request that nobody has sent
		note string
	}{
		"a Grant is not narrowed":            {[]string{wholeOrders}, []string{"web"}, "keeps all methods and paths"},
		"a Grant replaces an Exception":      {[]string{exceptedOrders}, []string{"web"}, ""},
		"a restricted Grant stays as it is":  {[]string{narrowOrders, exceptedOrders}, []string{"web"}, "does not keep it open"},
		"a tolerated connection needs --new": {},
	} {
		t.Run(name, func(t *testing.T) {
			j := shop(t, test.docs...)
			l := learn.NewLearner(j, learn.Options{})
			recorded := []traffic.Request{directToOrders(), request("web GET orders /orders/list"), request("batch GET orders /orders/list")}
			for _, r := range recorded {
				l.Add(r)
			}
			s := l.Suggest(now)
			if err := learn.NewProof(j, s).AddAll(slices.Values(recorded)); err != nil {
				t.Error(err)
			}
			var allowed, notes []string
			for _, caller := range []string{"web", "batch"} {
				r := request(caller + " DELETE orders /orders/all")
				if s.After.Index().Decide(policy.Request{CallerID: r.Caller, Service: r.Service, Method: r.Method, Path: r.Path, Time: now}).Allowed {
					allowed = append(allowed, caller)
				}
			}
			if diff := cmp.Diff(test.want, allowed); diff != "" {
				t.Errorf("callers (-want +got):\n%s", diff)
			}
			for _, c := range s.Changes {
				notes = append(notes, c.Notes...)
			}
			for _, skipped := range s.Skipped {
				notes = append(notes, skipped.Why)
			}
			if !strings.Contains(strings.Join(notes, "\n"), test.note) {
				t.Errorf("the notes %q lack %q", notes, test.note)
			}
		})
	}
}

func TestSuggestNotesPresumedCallers(t *testing.T) {
	byCaller := directToOrders()
	byCaller.Source = netip.Addr{}
	for want, recorded := range map[bool][]traffic.Request{true: {directToOrders()}, false: {directToOrders(), byCaller}} {
		l := learn.NewLearner(shop(t, exceptedOrders), learn.Options{})
		for _, r := range recorded {
			l.Add(r)
		}
		var notes []string
		for _, c := range l.Suggest(now).Changes {
			notes = append(notes, c.Notes...)
		}
		if strings.Contains(strings.Join(notes, "\n"), "is presumed to be the caller") != want {
			t.Errorf("got the notes %q, want a presumed caller = %t", notes, want)
		}
	}
}

func TestReplayOfDirectConnections(t *testing.T) {
	for name, test := range map[string]struct {
		before, after []string
		want          learn.Counts
	}{
		"the Grant gets paths":        {[]string{wholeOrders}, []string{narrowOrders}, learn.Counts{Denied: 1}},
		"a Block":                     {[]string{wholeOrders}, []string{wholeOrders, "Block shop/b {workloads: [web], reason: r}"}, learn.Counts{Denied: 1}},
		"the only Exception goes":     {[]string{exceptedOrders}, nil, learn.Counts{Denied: 1}},
		"only the Exception remains":  {[]string{wholeOrders, exceptedOrders}, []string{exceptedOrders}, learn.Counts{MayBeDenied: 1}},
		"the needless Exception goes": {[]string{wholeOrders, exceptedOrders}, []string{wholeOrders}, learn.Counts{}},
	} {
		replay := learn.NewReplay(shop(t, test.before...), shop(t, test.after...))
		replay.Add(directToOrders())
		if got := replay.Report().Counts; got != test.want {
			t.Errorf("%s: got %+v, want %+v", name, got, test.want)
		}
	}
}
