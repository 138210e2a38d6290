//go:build components

package edge_test

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
)

// behaviors come from complaints about other gateways.
var behaviors = []step{
	{"small cookie with 200 groups", world.smallCookie},
	{"scripts get 401", world.scriptsGet401},
	{"parallel requests around expiry", world.aroundExpiry},
	{"logout ends copied cookies", world.logout},
	{"sign-out at the provider", world.providerSignOut},
	{"silent streams end", func(w world) { w.steps(revocations) }},
	{"fifty hosts and one password", world.fiftyHosts},
	{"ten tabs and a bookmark", world.tabsAndBookmark},
	{"return addresses", world.returnAddresses},
	{"CORS preflights", world.preflights},
	{"two hosts on one connection", world.oneConnection},
	{"token endpoints heal", world.tokenEndpoints},
}

// revocationGoal is the time within which a logout or a change of policy should take effect.
const revocationGoal = 2 * time.Second

func (w world) smallCookie() {
	p := w.Person("many", manyGroups()...)
	cookie := p.Visit(wiki + "/")
	if w.t.Logf("the cookie has %d bytes", len(cookie)); len(cookie) >= 1000 {
		w.t.Error("the cookie is too large")
	}
	w.Network.Get(wiki+"/cookies", "Cookie", "theme=dark; "+cookie+"; lang=en", logintoken.EmailHeader, "boss@corp.example")
	got := w.app.received("GET /cookies")
	if got.Get("Cookie") != "theme=dark; lang=en" || got.Get(logintoken.SubjectHeader) != p.Subject || got.Get(logintoken.EmailHeader) != p.Email ||
		strings.Contains(fmt.Sprint(got), strings.TrimPrefix(cookie, logintoken.Cookie+"=")) {
		w.t.Errorf("the application received %v", got)
	}
}

func (w world) scriptsGet401() {
	for name, headers := range map[string][]string{
		"curl":                   {"Accept", "*/*"},
		"fetch":                  {"Accept", "text/html", "Sec-Fetch-Mode", "cors"},
		"XMLHttpRequest":         {"Accept", "text/html", "X-Requested-With", "XMLHttpRequest"},
		"an event stream":        {"Accept", "text/event-stream"},
		"a WebSocket":            socketHeaders,
		"a damaged cookie":       {"Cookie", logintoken.Cookie + "=a.b.c"},
		"a damaged bearer token": {"Authorization", "Bearer a.b.c"},
	} {
		if resp := w.Network.Get(wiki+"/socket/anonymous", headers...); resp.Status != http.StatusUnauthorized || resp.Header.Get("Location") != "" {
			w.t.Errorf("%s got %+v", name, resp)
		}
	}
	if got := w.app.received("GET /socket/anonymous"); got != nil {
		w.t.Errorf("the application received %v", got)
	}
	p := w.Person("script", "staff")
	w.wantText(w.Network.Get(wiki, "Authorization", "Bearer "+w.Provider.BearerToken(p.User, "api", nil)).Body, greeting(p.Subject))
}

func (w world) aroundExpiry() {
	p := w.Person("brief", "staff")
	restore := w.changeLogin("lifetime: 5s")
	stopping := *p.Browser
	stopping.StopAt = wiki + "/unvisited" // on a busy machine, the cookie might expire before its first use
	_, err := stopping.Login(wiki+logintoken.LoginPath+"?/unvisited", p.Account)
	first := p.Browser.Cookies(wiki)
	restore()
	w.Check(err)

	// Each tab reloads until the browser has a new login, and then once more.
	var tabs sync.WaitGroup
	deadline := w.Context()
	for i := range 6 {
		tabs.Go(func() {
			for renewed := false; !renewed; time.Sleep(100 * time.Millisecond) {
				cookie := p.Browser.Cookies(wiki)[logintoken.Cookie]
				renewed = cookie != "" && cookie != first[logintoken.Cookie]
				if err := arrives(p.Browser, p, fmt.Sprint(wiki, "/tab/", i)); err != nil || deadline.Err() != nil {
					w.t.Errorf("tab %d has no new login: %v", i, err)
					return
				}
			}
		})
	}
	tabs.Wait()
	w.wantOnePassword(p)
	w.wantTwoCookies(p.Browser.Cookies(wiki))
	if old := first[logintoken.Cookie]; old != "" {
		w.awaitEnded(login{wiki, logintoken.Cookie + "=" + old})
	}
}

func (w world) wantOnePassword(p *edgefleet.Person) {
	w.t.Helper()
	if n := w.Provider.PasswordEntries(p.User); n != 1 {
		w.t.Errorf("%s entered the password %d times", p.User, n)
	}
}

// wantTwoCookies checks that a host has only the login and the seed that all tabs share.
func (w world) wantTwoCookies(cookies map[string]string) {
	w.t.Helper()
	if names := slices.Sorted(maps.Keys(cookies)); !slices.Equal(names, []string{logintoken.Cookie, logintoken.Cookie + "-seed"}) {
		w.t.Errorf("the browser has the cookies %v", names)
	}
}

func (w world) logout() {
	w.endsEverywhere(w.Person("leaver", "staff"), "edge-logout", func(p *edgefleet.Person) { p.LogOut(docs) })
}

func (w world) providerSignOut() {
	w.endsEverywhere(w.Person("signer", "staff"), "edge-provider-sign-out", func(p *edgefleet.Person) {
		w.wantPage(w.signOutPage(p), http.StatusOK, "You have signed out")
	})
}

// signOutPage confirms the provider's own sign-out page, so the gateway learns of it only from the back channel.
func (w world) signOutPage(p *edgefleet.Person) *browser.Page {
	page, err := p.Browser.Submit(w.open(p.Browser, w.Provider.URL(demoidp.EndSession)), nil)
	w.Check(err)
	return page
}

// endsEverywhere checks that an action ends a person's logins on all hosts and instances, and nobody else's.
func (w world) endsEverywhere(p *edgefleet.Person, figure string, end func(*edgefleet.Person)) {
	copies, other := logIn(p, wiki, docs, lab), logIn(w.Person(p.User+"-colleague", "staff"), wiki)
	w.wantValid(copies...)
	began := time.Now()
	end(p)
	w.awaitEnded(copies...)
	w.figure(figure, began, revocationGoal)
	w.wantValid(other...)
	for _, l := range copies {
		if page := w.open(p.Browser, l.origin); !page.Asks("password") {
			w.t.Errorf("the browser was logged in again: %s", page)
		}
	}
	w.wantValid(logIn(p, wiki, lab)...)
}

var revocations = []step{
	{"logout", func(w world) {
		p := w.Person("streams-logout", "staff")
		w.endsStreams(p, "edge-streams-logout", func() { p.LogOut(wiki) })
	}},
	{"Block", func(w world) {
		p := w.Person("streams-blocked", "staff")
		w.endsStreams(p, "edge-streams-block", func() { w.Ztctl("block", "--user", "corp:"+p.Subject, "--reason", "left", "--timeout", "2m") })
	}},
	{"removed grant", func(w world) {
		w.Change(zttest.Documents{
			"Grant wiki/guests":        grant("guests", "", "services: [wiki]", ""),
			"Grant wiki/guest-sockets": grant("guests", "", "services: [wiki], upgrades: [websocket]", ""),
			"Grant shop/guests":        grant("guests", "", "services: [db], ports: [pg, ssh]", ""),
		})
		w.endsStreams(w.Person("streams-guest", "guests"), "edge-streams-grant", func() {
			w.Change(zttest.Documents{"Grant wiki/guests": "", "Grant wiki/guest-sockets": "", "Grant shop/guests": ""})
		})
	}},
}

// openStreams opens every kind of stream for a person.
func (w world) openStreams(p *edgefleet.Person) []*stream.Echo {
	w.t.Helper()
	streams := w.openWebStreams(logIn(p, wiki)[0], w.Networks...)
	ssh, _ := w.openSSH(p)
	return append(streams, ssh)
}

// endsStreams checks that an action ends a person's silent streams, and nobody else's.
func (w world) endsStreams(p *edgefleet.Person, figure string, end func()) {
	streams, others := w.openStreams(p), w.openStreams(w.Person(p.User+"-colleague", "staff"))
	began := time.Now()
	end()
	stream.WantEnded(w.t, streams...)
	w.figure(figure, began, revocationGoal)
	stream.WantOpen(w.t, others...)
}

func (w world) fiftyHosts() {
	hosts := []string{"b.labs.example", "c.labs.example", "d.labs.example"}
	for len(hosts) < 50 {
		hosts = append(hosts, fmt.Sprintf("site%d.corp.example", len(hosts)))
	}
	w.Change(zttest.Documents{"EdgeRoute wiki/sites": route("", hosts...)})
	p := w.Person("traveler", "staff") // the provider knows only one redirect address
	for _, host := range hosts {
		w.AwaitStatus(http.StatusUnauthorized, w.Network, "https://"+host)
		w.Check(arrives(p.Browser, p, "https://"+host+"/"))
	}
	w.wantOnePassword(p)
	w.Change(zttest.Documents{"EdgeRoute wiki/sites": ""})
}

func (w world) tabsAndBookmark() {
	p := w.Person("tabs", "staff")
	var tabs [10]*browser.Page
	var errs [len(tabs)]error
	var opening sync.WaitGroup
	for i := range tabs {
		opening.Go(func() { tabs[i], errs[i] = p.Browser.Open(fmt.Sprint(wiki, "/tab/", i)) })
	}
	opening.Wait()
	for i, tab := range tabs {
		w.Check(errs[i])
		page, err := p.Browser.Complete(tab, p.Account)
		w.Check(err)
		if w.wantPage(page, http.StatusOK, greeting(p.Subject)); page.URL.Path != fmt.Sprint("/tab/", i) {
			w.t.Errorf("tab %d ended at %s", i, page)
		}
	}
	w.wantTwoCookies(p.Browser.Cookies(wiki))

	// The bookmark of the provider's page works in the same browser, and in one that has lost its cookies.
	for _, b := range []*browser.Browser{p.Browser, w.Network.Browser()} {
		page, err := b.Login(tabs[3].URL.String(), p.Account)
		w.Check(err)
		if w.wantPage(page, http.StatusOK, greeting(p.Subject)); page.URL.Path != "/tab/3" {
			w.t.Errorf("the bookmark led to %s", page)
		}
	}
}

// returnAddresses leaves the fragment to Chromium, because a script preserves it.
func (w world) returnAddresses() {
	p := w.Person("returner", "staff")
	w.Check(arrives(p.Browser, p, wiki+"/files/a%20b/%C3%BC?x=1&y=%2F&next=https://other.example/"))
	for _, target := range []string{"//other.example/", "https://other.example/", `/\other.example/`, docs} {
		for _, address := range []string{logintoken.LoginPath + "?" + target, logintoken.Prefix + "start?to=" + url.QueryEscape(target)} {
			if page := w.open(p.Browser, wiki+address); page.URL.Hostname() != "wiki.corp.example" {
				w.t.Errorf("%s led to %s", address, page)
			}
		}
	}
	w.wantPage(w.open(p.Browser, wiki+logintoken.LoginPath+"?https://other.example/"), http.StatusBadRequest, "a path on this site")
}

func (w world) preflights() {
	const allow = "Access-Control-Allow-Origin"
	preflight := func(origin string) browser.Response {
		return w.Network.Send(http.MethodOptions, api+"/cors", "", "Origin", origin, "Access-Control-Request-Method", "PUT", "Access-Control-Request-Headers", "authorization")
	}
	if resp := preflight(docs); resp.Status/100 != 2 || resp.Header.Get(allow) != docs {
		w.t.Errorf("a listed origin got %+v", resp)
	}
	if resp := preflight(wiki); resp.Header.Get(allow) != "" {
		w.t.Errorf("another origin got %+v", resp)
	}
	put := func(want int, headers ...string) {
		w.t.Helper()
		if resp := w.Network.Send(http.MethodPut, api+"/cors", "", append(headers, "Origin", docs)...); resp.Status != want || resp.Header.Get(allow) != docs {
			w.t.Errorf("want status %d in a response that the script can read, got %+v", want, resp)
		}
	}
	put(http.StatusUnauthorized)
	put(http.StatusForbidden, "Authorization", "Bearer "+w.Provider.BearerToken(w.Person("cors-stranger").User, "api", nil))
	if w.app.received("OPTIONS /cors") != nil || w.app.received("PUT /cors") != nil {
		w.t.Error("the application received a request that no grant allows")
	}
	put(http.StatusOK, "Authorization", "Bearer "+w.Provider.BearerToken(w.Person("cors-staff", "staff").User, "api", nil))
}

func (w world) oneConnection() {
	logins := logIn(w.Person("coalescer", "staff"), wiki, docs)
	transport := w.Network.Client().Transport.(*http.Transport).Clone()
	transport.DisableKeepAlives = false
	client, err := transport.NewClientConn(w.Context(), "https", "wiki.corp.example:443")
	w.Check(err)
	defer client.Close()
	for _, c := range []struct {
		login
		status int
	}{{logins[0], http.StatusOK}, {logins[1], http.StatusOK}, {login{docs, logins[0].cookie}, http.StatusUnauthorized}, {logins[0], http.StatusOK}} {
		req, err := http.NewRequestWithContext(w.Context(), http.MethodGet, c.origin, nil)
		w.Check(err)
		req.Header.Set("Cookie", c.cookie)
		resp, err := client.RoundTrip(req)
		w.Check(err)
		io.Copy(io.Discard, resp.Body)
		if resp.Body.Close(); resp.StatusCode != c.status || resp.ProtoMajor != 2 {
			w.t.Errorf("%s: got status %d over %s, want %d over HTTP/2", c.origin, resp.StatusCode, resp.Proto, c.status)
		}
	}
}

// tokenEndpoints breaks the endpoint of the gateway's login, and the endpoint of a workload's OAuth credential.
func (w world) tokenEndpoints() {
	defer w.Provider.Heal()
	defer w.pay.provider.Heal()
	p := w.Person("patient", "staff")
	for _, fault := range []http.HandlerFunc{demoidp.Outage, demoidp.Garbage} {
		w.Provider.Fail(demoidp.Token, fault)
		b := w.Network.Browser()
		page, err := b.Login(wiki+"/later", p.Account)
		w.Check(err)
		w.wantPage(page, http.StatusServiceUnavailable, "Try again")
		w.Provider.Heal()
		w.Await("a login after the fault", func() error { return arrives(b, p, wiki+"/later") })
	}

	w.Await("a call with an access token", w.callExternalAPI)
	w.pay.provider.Fail(demoidp.Token, demoidp.Garbage)
	w.awaitMissingCredential()
	w.figure("edge-token-use-after-expiry", time.Unix(w.pay.expires.Load(), 0), time.Second)
	old := w.pay.expires.Load()
	w.pay.provider.Heal()
	w.Await("a call after the fault", w.callExternalAPI)
	if w.pay.expires.Load() <= old {
		w.t.Error("the proxy sent the old token again")
	}
}
