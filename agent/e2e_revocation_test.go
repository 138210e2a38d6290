package agent_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A revocation is one row of the table in TestRevocationEndsExchanges.
type revocation struct {
	name    string
	covers  func(*place) bool        // selects the places at which the victim loses access
	changes func() map[string]string // the revoking apply; may be nil
	act     func()                   // revokes without an apply; may be nil
	token   func() string            // the victim's token; anna's bearer token by default
	delay   time.Duration            // how long after the apply the access ends
	// The wholeService field is true if an external service has no bystander, because all of its calls lose their access.
	wholeService bool
	// The wholePlace field is true if all connections at a covered place end. The other places have the bystanders.
	wholePlace bool
	named      []string // the receipt's open streams
}

// staysOpen reports whether a revocation leaves an exchange open. The receipt must then name the port.
func (e openExchange) staysOpen() bool {
	return e.place.name == "other port" || e.place.name == "gateway" && e.kind == longPoll
}

func (w *revocationWorld) revocations() []revocation {
	everywhere := func(*place) bool { return true }
	requests := func(p *place) bool { return p.clients != nil }
	inMesh := func(p *place) bool { return p.service == "" }
	external := func(p *place) bool { return p.service != "" }
	byHost := func(p *place) bool { return external(p) && p.service != "lab" }
	plainPort := []string{"wiki/wiki:plain not-continuous"}
	fixed := func(changes map[string]string) func() map[string]string {
		return func() map[string]string { return changes }
	}
	without := func(prefixes ...string) func() map[string]string {
		changes := map[string]string{}
		for key := range w.documents {
			if slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) }) {
				changes[key] = ""
			}
		}
		return fixed(changes)
	}
	services := func(firstHost, firstPort bool) map[string]string {
		changes := map[string]string{}
		for name := range externalServices {
			changes["Service wiki/"+name] = w.service(name, firstHost, firstPort)
		}
		return changes
	}
	blockOf := func(workload string, a *edgetest.Agent) func() map[string]string {
		status := w.Status()
		i := slices.IndexFunc(status, func(p *ztv1.Proxy) bool { return p.Address == a.Config.Address })
		return fixed(map[string]string{"Block mesh/instance": fmt.Sprintf("{instances: [{id: '%s', workload: %s}], reason: stolen}", status[i].Instance, workload)})
	}
	b := w.Network.Browser()
	atLogin := func(p *place) bool { return p.name == "gateway" } // a login is valid for one host
	login := func() string {
		w.Visit(b, "anna", edgetest.WikiURL+"/spare")
		return edgetest.Cookie(b, edgetest.WikiURL)
	}
	const soon = 3 * time.Second
	return []revocation{
		{name: "narrowed Grant", covers: requests, changes: fixed(grants("lost", "/spare", "")), named: plainPort},
		{name: "removed Grant", covers: everywhere, changes: without("Grant wiki/lost", "Grant wiki/tunnels", "Grant wiki/db", "Grant wiki/people-db"), named: plainPort},
		{name: "closed time window", covers: requests, named: plainPort, changes: func() map[string]string {
			day := strings.ToLower(time.Now().UTC().AddDate(0, 0, 3).Weekday().String()[:3])
			return grants("lost", "/lost, /spare", ", when: {windows: [{zone: UTC, days: ["+day+"], start: '09:00', end: '10:00'}]}")
		}},
		{name: "expired Grant", covers: func(p *place) bool { return requests(p) || inMesh(p) }, delay: soon, named: plainPort, changes: func() map[string]string {
			until := ", until: " + time.Now().Add(soon).UTC().Format(time.RFC3339) // a Grant for an external TCP service has no conditions
			changes := grants("lost", "/lost, /spare", until)
			changes["Grant wiki/tunnels"] = fmt.Sprintf(tunnelGrant, until)
			return changes
		}},
		{name: "Block of a user", covers: func(p *place) bool { return inMesh(p) || p.people }, named: plainPort, changes: fixed(map[string]string{
			"Block mesh/anna": "{users: {provider: corp, subjects: [id-anna]}, reason: left}",
		})},
		{name: "logout", covers: atLogin, token: login, act: func() {
			must(b.Submit(must(b.Open(edgetest.WikiURL+logintoken.LogoutPath))(w.t), nil))(w.t)
		}},
		{name: "ended session", covers: atLogin, token: login, act: func() {
			ended := must(w.Admin().EndSessions(w.t.Context(), &ztv1.EndSessionsRequest{User: "id-anna"}))(w.t)
			watch := must(w.Admin().WatchReceipt(w.t.Context(), &ztv1.WatchReceiptRequest{Change: ended.Change}))(w.t)
			for !must(watch.Recv())(w.t).Complete {
			}
		}},
		{name: "removed host", covers: byHost, changes: fixed(services(false, true))},
		{name: "removed port", covers: byHost, changes: fixed(services(true, false))},
		{name: "removed address", covers: func(p *place) bool { return p.service == "lab" }, wholeService: true, changes: fixed(map[string]string{
			"Service wiki/lab": w.lab("192.0.2.1"),
		})},
		{name: "removed Exception", covers: external, wholeService: true, changes: func() map[string]string {
			changes := without("Exception wiki/", "Exception edge/")()
			changes["Exception edge/lab"] = fmt.Sprintf(reservedException, "lab", "127.0.0.1") // a reserved range needs some Exception
			return changes
		}},
		{name: "erased client certificate", covers: byHost, wholeService: true, act: func() {
			for name := range externalServices {
				must(w.Admin().UnsetCredential(w.t.Context(), &ztv1.UnsetCredentialRequest{Credential: "wiki/" + name}))(w.t)
			}
		}},
		{name: "Block of the calling instance", wholePlace: true, changes: blockOf("wiki/web", w.web), covers: func(p *place) bool {
			return external(p) && !p.people && !strings.HasSuffix(p.name, "alone") // those places have a sibling's certificate
		}},
		{name: "Block of the called instance", covers: inMesh, wholePlace: true, changes: blockOf(edgetest.Workload, w.Callee)},
		{name: "Block of the edge gateway's instance", wholePlace: true, changes: blockOf(edgetest.Gateway, w.Gateways[0]), covers: func(p *place) bool {
			return p.people || strings.HasPrefix(p.name, "gateway")
		}},
		{name: "Block of the egress gateway's instance", wholePlace: true, changes: blockOf("edge/out", w.out), covers: func(p *place) bool {
			return strings.HasSuffix(p.name, "by gateway") || strings.HasSuffix(p.name, "alone")
		}},
		// These rows are the last ones, because a proxy keeps a gate closed for a while.
		{name: "Block of the caller in the mesh", wholePlace: true, covers: func(p *place) bool { return inMesh(p) && !strings.HasPrefix(p.name, "gateway") }, changes: fixed(map[string]string{
			"Block wiki/inside": "{workloads: [web], services: [wiki], reason: stolen}",
		})},
		{name: "Block of the caller", covers: func(p *place) bool { return external(p) && !p.people }, wholeService: true, changes: fixed(map[string]string{
			"Block wiki/web": "{workloads: [web], services: [api, far, db, fardb, lab], reason: stolen}",
		})},
	}
}

// TestRevocationEndsExchanges crosses the ways to revoke access with the kinds of open exchanges. An exchange must end, unless
// the receipt names its port. Those of the bystanders must continue, even on the same connection.
func TestRevocationEndsExchanges(t *testing.T) {
	t.Parallel()
	w := newRevocationWorld(t)
	anna, bob := w.Provider.BearerToken("anna", "api", nil), person{w.Provider.BearerToken("bob", "api", nil), "/kept"}
	bystanders := map[*place][]openExchange{}
	for _, r := range w.revocations() {
		victim := person{anna, "/lost"}
		if r.token != nil {
			victim.token = r.token()
		}
		var ending, staying []*stream.Echo
		for _, at := range w.places {
			// A Grant for TCP has no paths, so it covers the whole service.
			if r.covers(at) && (r.wholePlace || at.service != "" && (r.wholeService || at.connect != nil && strings.HasSuffix(r.name, "Grant"))) {
				ending, bystanders[at] = append(ending, streamsOf(bystanders[at])...), nil
			} else if bystanders[at] == nil {
				bystanders[at] = w.open(at, false, bob)
			}
			staying = append(staying, streamsOf(bystanders[at])...)
			if !r.covers(at) {
				continue
			}
			for _, e := range w.open(at, true, victim) {
				if e.staysOpen() && !r.wholePlace {
					staying = append(staying, e.Echo)
				} else {
					ending = append(ending, e.Echo)
				}
			}
		}
		stream.WantOpen(t, ending...)

		changes := w.revoke(r)
		confirmed := time.Now()
		stream.WantEnded(t, ending...)
		took, verdict := max(0, time.Since(confirmed)-r.delay).Seconds(), "met"
		if took > 5 {
			verdict = "short"
		}
		t.Logf("figure revocation-by-%s %.1f s goal <= 5 %s", strings.NewReplacer(" ", "-", "'s", "").Replace(strings.ToLower(r.name)), took, verdict)
		if stream.WantOpen(t, staying...); t.Failed() {
			t.Fatalf("the row %q has failed", r.name)
		}
		w.restore(changes)
	}
}

// TestExternalCallsOutlastAgent checks that calls which start while the agent is unreachable outlast the grace period of other
// leases, and that they still end with their Grant afterward.
func TestExternalCallsOutlastAgent(t *testing.T) {
	t.Parallel()
	w := newRevocationWorld(t)
	at := w.places[slices.IndexFunc(w.places, func(p *place) bool { return p.name == "external" })]
	w.awaitAllowed(at.clients["HTTP/1.1"], "http://"+at.address(true)+"/lost", "")
	socket := filepath.Join(w.web.Config.DataDir, "sds.sock")
	check(t, os.Rename(socket, socket+".moved"))
	calls := streamsOf(w.open(at, true, person{path: "/lost"}))
	time.Sleep(6 * time.Second) // twice that period
	stream.WantOpen(t, calls...)
	check(t, os.Rename(socket+".moved", socket))
	w.SubmitChange(grants("lost", "/spare", ""))
	stream.WantEnded(t, calls...)
}

func streamsOf(all []openExchange) (out []*stream.Echo) {
	for _, e := range all {
		out = append(out, e.Echo)
	}
	return out
}

// revoke carries out a revocation, checks its receipt, and returns the changed documents.
func (w *revocationWorld) revoke(r revocation) map[string]string {
	w.t.Helper()
	if r.act != nil {
		r.act()
		return nil
	}
	changes := r.changes()
	revision := w.SubmitChange(changes).Revision
	w.WaitApplied(revision)
	watch := must(w.Admin().WatchReceipt(w.t.Context(), &ztv1.WatchReceiptRequest{Revision: revision}))(w.t)
	var named []string
	for _, o := range must(watch.Recv())(w.t).OpenStreams {
		named = append(named, fmt.Sprint(o.Workload, ":", o.Port, o.ExternalService, " ", o.Cause))
	}
	if diff := cmp.Diff(r.named, named); diff != "" {
		w.t.Errorf("%s: the receipt names other open streams (-want +got):\n%s", r.name, diff)
	}
	return changes
}
