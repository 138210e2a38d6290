//go:build system

package gameday

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// deeds counts what a person did, by the kind of record and the verdict.
type deeds map[string]uint64

// recordPeople lets new people work while each server in turn is stopped or killed, which includes the gateway's server.
// The records of each person must then equal what that person did. The people also work during an upgrade of the
// gateway's agent.
func (d *day) recordPeople() {
	const tunnel = "echo ping | ztctl connect --stdio orders.shop.mesh:5432"
	did := map[*person]deeds{}
	for _, group := range []string{"staff", "dev"} {
		p := d.newPerson(d.unique("visitor"), group)
		d.logIn(p)
		did[p] = deeds{"login allow": 1, "requests allow": 1}
		_, err := p.Try(tunnel)
		if (err == nil) != (group == "staff") {
			d.failf("the tunnel of %s in the group %s: got the error %v, want one unless the group is staff", p.User, group, err)
		}
		did[p]["login allow"]++
		did[p][deed("tunnel", err == nil)]++
	}
	d.awaitRecords(did, false) // a killed server may lose the logins that it has not written yet
	d.whileWorking(did, func() {
		for _, s := range d.Servers {
			d.stop(s.Process)
			d.checkVerdicts(nil)
			d.startServer(s)
		}
	})
	d.LeaderIndex()
	d.awaitRecords(did, false)
	d.whileWorking(did, func() { d.upgradeAgent(d.gateway) })
	for p, own := range did {
		// The agent delivers a person's records in order, so this tunnel shows that the requests have arrived.
		_, err := p.Try(tunnel)
		own[deed("tunnel", err == nil)]++
		p.LogOut("https://" + ordersHost)
		own["logout allow"]++
	}
	d.awaitRecords(did, true)
	d.checkQuiet()
}

// whileWorking lets people send requests during an action.
func (d *day) whileWorking(did map[*person]deeds, action func()) {
	working, stop := context.WithCancel(d.T.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	for p, own := range did {
		workers.Go(func() {
			for n := 0; working.Err() == nil; n++ {
				own[d.work(p, n)]++
				time.Sleep(50 * time.Millisecond) // paces the load; no check depends on it
			}
		})
	}
	action()
}

func deed(kind string, allowed bool) string {
	if allowed {
		return kind + " allow"
	}
	return kind + " deny"
}

// work sends a person's nth request, and returns its deed. The gateway denies a cross-site request, and the callee denies
// a WebSocket outside /home.
func (d *day) work(p *person, n int) string {
	site := d.viaGateway(ordersHost, d.orders, mainCertificate)
	req, want := site.newRequest(d.T.Context(), http.MethodGet, fmt.Sprint("/home/", n), "Cookie", p.cookie), http.StatusOK
	switch n % 5 {
	case 1:
		req.Header = http.Header{"Authorization": {"Bearer " + p.token}}
	case 2:
		req.Method, want = http.MethodPost, http.StatusForbidden
		req.Header.Set("Origin", "https://other.example")
	case 3:
		req.URL.Path, want = fmt.Sprint("/items/", n), http.StatusForbidden
		req.Header.Set("Connection", "Upgrade")
		req.Header.Set("Upgrade", "websocket")
	}
	resp, err := open(d.Network.Client().Transport, req, want)
	if err != nil {
		return fmt.Sprintf("%s %s: %v", req.Method, req.URL.Path, err) // matches no record
	}
	resp.Body.Close()
	return deed("requests", want == http.StatusOK)
}

// awaitRecords waits until the records of each person equal the deeds. After an upgrade of the gateway's agent, the
// requests that were in transit to the agent may be missing, provided that a gap says so.
func (d *day) awaitRecords(did map[*person]deeds, upgraded bool) {
	for p, own := range did {
		var got deeds
		d.await("the records of "+p.User, func() error {
			resp, err := d.recordsOf(p)
			if err != nil {
				return err
			}
			got = deeds{}
			for _, r := range resp.Records {
				kind := strings.Replace(r.Person.Kind, "stream", "requests", 1) // a request can be slow on a busy machine
				got[deed(kind, r.Allowed)] += r.Count
			}
			want := maps.Clone(own)
			if upgraded && slices.ContainsFunc(resp.Coverage.Gaps, func(g *ztv1.DecisionGap) bool { return g.Cause == "undelivered" }) {
				for _, key := range []string{deed("requests", true), deed("requests", false)} {
					want[key] = min(want[key], got[key])
				}
			}
			if !maps.Equal(got, want) {
				return fmt.Errorf("got %v, want %v; coverage: %v", got, own, resp.Coverage)
			}
			return nil
		})
		d.journal.note("  %s did %v, and the records show %v", p.User, own, got)
	}
}

// checkLoginRecords checks that the records have each of a person's logins at ordersHost and each logout exactly once.
func (d *day) checkLoginRecords(p *person) {
	d.await("the logins and logouts of "+p.User, func() error {
		resp, err := d.recordsOf(p)
		var logins, logouts uint64
		for _, r := range resp.Records {
			if r.Person.Kind == "login" && r.Host == ordersHost {
				logins += r.Count
			} else if r.Person.Kind == "logout" {
				logouts += r.Count
			}
		}
		if err == nil && (logins != p.logins || logouts != p.logouts) {
			err = fmt.Errorf("got %d logins and %d logouts, want %d and %d; coverage: %v", logins, logouts, p.logins, p.logouts, resp.Coverage)
		}
		return err
	})
}

// recordsOf finds a person by email address, and returns that person's records.
func (d *day) recordsOf(p *person) (*ztv1.ListDecisionsResponse, error) {
	text, err := d.TryZtctl("decisions", "--user", "corp:"+p.Email, "--since", "7d", "--limit", "0", "-o", "json")
	resp := &ztv1.ListDecisionsResponse{}
	if err == nil {
		err = protojson.Unmarshal([]byte(text), resp)
	}
	return resp, err
}
