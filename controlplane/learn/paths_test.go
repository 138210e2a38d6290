package learn_test

import (
	"cmp"
	"flag"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sort"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

var unseenSeeds = flag.Int("unseen.seeds", 1, "the number of pairs of days for each API and volume in TestUnseenTraffic")

// A simulatedAPI lists endpoints as "CALLER METHOD TEMPLATE". A template has placeholders such as {slug}; see
// simulation.value. The used endpoints are in order of popularity.
type simulatedAPI struct {
	name         string
	heldOut      bool // whether the rules were fixed before this API was first measured
	used, unused string
}

// simulation generates the requests of one API. Endpoints and values both have Zipf distributions.
type simulation struct {
	random    *rand.Rand
	endpoints []string
	cdf       map[[2]int][]float64
	seed      uint64
	day       int
}

const (
	endpointSkew = 120 // the exponents of the distributions, in percent
	valueSkew    = 100

	scannerShare = 0.03 // requests for paths that do not exist
	missingShare = 0.02 // of the requests for an item, those whose item does not exist
)

func lines(text string) []string {
	return slices.DeleteFunc(strings.Split(strings.ReplaceAll(text, "\t", ""), "\n"), func(line string) bool { return line == "" })
}

// rank returns a number below n. Small numbers are more likely.
func (s *simulation) rank(n, skew int) int {
	cdf := s.cdf[[2]int{n, skew}]
	if cdf == nil {
		sum := 0.0
		for i := range n {
			sum += math.Pow(float64(i+1), -float64(skew)/100)
			cdf = append(cdf, sum)
		}
		s.cdf[[2]int{n, skew}] = cdf
	}
	return sort.SearchFloat64s(cdf, s.random.Float64()*cdf[n-1])
}

var (
	adjectives = strings.Fields("red blue green quiet rapid small grand early bright plain modern rustic soft wild lunar urban amber solid fresh lucky")
	nouns      = strings.Fields("mug lamp river garden engine window coffee harbor pixel forest jacket rocket violin market bridge planet shoes tiger cloud " +
		"report paper music travel kitchen winter photos guide story board update")
	givenNames = strings.Fields("ada ben carla dmitri elena femi grace hiro ines james kofi lena marcus nora omar priya quinn rosa sven tariq uma victor wei yara")
	surnames   = strings.Fields("adams baker chen diaz evans fischer garcia haddad ito jones kim lopez meyer novak okafor patel rossi smith tanaka weber")
)

// populations holds the number of distinct values of each placeholder. All others have 100,000.
var populations = map[string]int{
	"slug": 3000, "title": 800, "user": 5000, "word": 150, "org": 40, "tenant": 6, "locale": 6, "repo": 600, "branch": 200,
	"file": 4000, "image": 500, "js": 25, "css": 6, "vite": 30, "date": 400, "semver": 300, "wiki": 2000,
}

// value returns a value for a placeholder. The same rank gives the same value on both days, except that bundles get new
// hashes with each day's release.
func (s *simulation) value(kind string) string {
	rank := s.rank(cmp.Or(populations[kind], 100_000), valueSkew)
	r := rand.New(rand.NewPCG(s.seed+uint64(kind[0])<<32+uint64(len(kind))<<40, uint64(rank)))
	pick := func(list []string) string { return list[r.IntN(len(list))] }
	draw := func(alphabet string, n int) string {
		out := make([]byte, n)
		for i := range out {
			out[i] = alphabet[(r.IntN(len(alphabet))+s.release(kind))%len(alphabet)]
		}
		return string(out)
	}
	const hex, base62 = "0123456789abcdef", "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
	switch kind {
	case "n":
		return fmt.Sprint(1 + r.IntN(500_000))
	case "uuid":
		return strings.Join([]string{draw(hex, 8), draw(hex, 4), draw(hex, 4), draw(hex, 4), draw(hex, 12)}, "-")
	case "sha":
		return draw(hex, 40)
	case "short":
		return draw(base62, 7)
	case "key":
		return "cus_" + draw(base62, 14)
	case "ticket":
		return fmt.Sprint(pick([]string{"OPS", "WEB", "PAY"}), "-", 1+r.IntN(900))
	case "date":
		return now.AddDate(0, 0, s.day-rank).Format("2006-01-02")
	case "semver":
		return fmt.Sprintf("%d.%d.%d", r.IntN(5), r.IntN(20), r.IntN(10))
	case "slug", "repo":
		return pick(adjectives) + "-" + pick(nouns) + pick([]string{"", "", "-xl", "-2", "-kit"})
	case "title":
		return pick([]string{"how-to-fix-a", "why-the", "get-your", "ten"}) + "-" + pick(adjectives) + "-" + pick(nouns)
	case "wiki":
		first := pick(adjectives)
		return strings.ToUpper(first[:1]) + first[1:] + "_" + pick(nouns) + pick([]string{"", "", "_(film)"})
	case "user":
		first, last := pick(givenNames), pick(surnames)
		return pick([]string{first, first + last, first + "." + last, first[:1] + last, first + fmt.Sprint(r.IntN(100))})
	case "email":
		return pick(givenNames) + "." + pick(surnames) + "@mail.example"
	case "word", "org", "tenant":
		return pick([]string{"", "", pick(adjectives)}) + pick(nouns)
	case "branch":
		return pick([]string{"main", "fix-" + pick(nouns), "feature-" + pick(nouns)})
	case "locale":
		return []string{"en", "de", "fr", "es", "ja", "pt-BR"}[rank]
	case "file":
		var dirs string
		for range r.IntN(5) {
			dirs += pick(nouns) + "/"
		}
		return dirs + pick(nouns) + pick([]string{".go", ".md", ".json", ".txt", ".png"})
	case "image":
		return pick(adjectives) + "-" + pick(nouns) + pick([]string{".png", ".jpg", ".webp"})
	case "js", "css":
		return pick(nouns) + "." + draw(hex, 8) + "." + kind
	case "vite":
		return pick(nouns) + "-" + draw(base62, 8) + ".js"
	}
	panic("unknown placeholder " + kind)
}

func (s *simulation) release(kind string) int {
	if kind == "js" || kind == "css" || kind == "vite" {
		return s.day
	}
	return 0
}

// fill returns a request for an endpoint.
func (s *simulation) fill(endpoint string) traffic.Request {
	words := strings.Fields(endpoint)
	path := words[2]
	for strings.Contains(path, "{") {
		before, rest, _ := strings.Cut(path, "{")
		kind, after, _ := strings.Cut(rest, "}")
		path = before + s.value(kind) + after
	}
	return request(words[0] + " " + words[1] + " orders " + path)
}

var probes = strings.Fields(".env .git/config wp-login.php wp-admin/setup.php phpmyadmin backup.zip config.json actuator/env cgi-bin/luci old test /etc/passwd 1 0")

// next returns a request and its endpoint, which is empty if a scanner sent the request.
func (s *simulation) next() (r traffic.Request, endpoint string) {
	endpoint = s.endpoints[s.rank(len(s.endpoints), endpointSkew)]
	r = s.fill(endpoint)
	if s.random.Float64() >= scannerShare {
		r.NotFound = r.Method != "POST" && strings.Contains(endpoint, "{") && s.random.Float64() < missingShare
		return r, endpoint
	}
	// A scanner tries well-known files and guessed names below the prefixes that it has seen.
	segments := strings.Split(r.Path, "/")
	guess := probes[s.random.IntN(len(probes))]
	if s.random.IntN(2) == 0 {
		guess = s.value("slug")
	}
	r.Path, r.NotFound = strings.Join(append(segments[:1+s.random.IntN(len(segments)-1)], guess), "/"), true
	return r, ""
}

// unseenResult counts the outcomes of second days.
type unseenResult struct {
	requests, denied int
	unavoidable      int // the denied requests to endpoints that the first day did not use
	unused, opened   int
	patterns         int
}

// measure learns from one day of an API's traffic, and replays a second day. It adds the endpoints that were denied or
// opened to the details.
func (u *unseenResult) measure(t *testing.T, api simulatedAPI, volume int, seed uint64, details map[string]int) {
	j := shop(t, "Grant shop/g {from: {namespaces: [shop]}, to: {services: [orders]}}")
	s := &simulation{random: rand.New(rand.NewPCG(seed, uint64(volume))), endpoints: lines(api.used), cdf: map[[2]int][]float64{}, seed: seed}
	learner, seen := learn.NewLearner(j, learn.Options{}), map[string]bool{}
	for range volume {
		r, endpoint := s.next()
		seen[endpoint] = true
		learner.Add(r)
	}
	suggestion := learner.Suggest(now)
	if len(suggestion.Changes) != 1 {
		t.Fatalf("%s: skipped %v", api.name, suggestion.Skipped)
	}
	for _, g := range suggestion.Changes[0].Grants {
		u.patterns += len(g.GetGrant().GetTo().GetPaths())
	}
	allows := func(r traffic.Request) bool {
		return suggestion.After.Index().Decide(policy.Request{CallerID: r.Caller, Service: r.Service, Port: r.Port, Method: r.Method, Path: r.Path, Time: now}).Allowed
	}
	s.day++
	for range volume {
		r, endpoint := s.next()
		if endpoint == "" {
			continue
		}
		if u.requests++; !allows(r) {
			u.denied++
			details["denied "+endpoint]++
			if !seen[endpoint] {
				u.unavoidable++
			}
		}
	}
	for _, endpoint := range lines(api.unused) {
		if u.unused++; allows(s.fill(endpoint)) {
			u.opened++
			details["opened "+endpoint]++
		}
	}
}

// TestUnseenTraffic measures how the suggested grants treat traffic that they were not derived from. See
// docs/development/benchmarks.md.
// It learns from one simulated day, replays a second day, and then tries the endpoints that no caller uses. Every used
// endpoint occurs on the first day; a rarer one would get no pattern.
//
// Most denials combine a new subpath with a name that stayed literal, such as ORG in /v2/ORG/REPO/tags/list. Most opened
// endpoints are routes beside a value, such as /orders/export beside /orders/*.
func TestUnseenTraffic(t *testing.T) {
	for _, heldOut := range []bool{false, true} {
		for _, volume := range []int{3000, 20_000} {
			name := fmt.Sprintf("%s-%d", map[bool]string{false: "tuned", true: "held-out"}[heldOut], volume)
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				var u unseenResult
				details, days := map[string]int{}, 0
				for i, api := range simulatedAPIs {
					for seed := 0; api.heldOut == heldOut && seed < *unseenSeeds; seed++ {
						u.measure(t, api, volume, uint64(100*seed+i), details)
						days++
					}
				}
				for _, what := range slices.Sorted(maps.Keys(details)) {
					t.Logf("%5d %s", details[what], what)
				}
				percent := func(n int) float64 { return 100 * float64(n) / float64(u.requests) }
				t.Logf("figure suggest-denied-%s %.3f %% goal <= 0.1 %s", name, percent(u.denied), map[bool]string{true: "met", false: "short"}[percent(u.denied) <= 0.1])
				t.Logf("%d of %d requests denied, %d of them to endpoints that the first day did not use; %d of %d unused endpoints opened; %d patterns per API",
					u.denied, u.requests, u.unavoidable, u.opened, u.unused, u.patterns/days)
				// The traffic is deterministic, so these loose limits fail only if the rules get much worse.
				if percent(u.denied) > 1 || 3*u.opened > u.unused {
					t.Error("the suggested grants deny too many requests or open too many endpoints")
				}
			})
		}
	}
}

// simulatedAPIs are the inputs of TestUnseenTraffic. Do not adjust the rules to the held-out APIs, because their results
// would then no longer predict how the rules treat other APIs.
var simulatedAPIs = []simulatedAPI{
	{name: "shop, REST with slugs", used: `
		web GET /api/v1/products/{slug}
		web GET /api/v1/products
		web GET /api/v1/cart
		web GET /api/v1/products/{slug}/reviews
		web GET /api/v1/categories/{word}
		web POST /api/v1/cart/items
		web GET /api/v1/orders/{uuid}
		web GET /api/v1/search
		web GET /api/v1/users/{user}
		batch GET /api/v1/stock/{n}
		web POST /api/v1/checkout
		web DELETE /api/v1/cart/items/{n}
		web GET /api/v1/users/{user}/orders
		web GET /api/v1/categories/{word}/products
		web POST /api/v1/login
		batch PUT /api/v1/products/{slug}/price
		web GET /api/v1/orders/{uuid}/invoice
		web GET /api/v1/shipping-rates
		web PUT /api/v1/users/{user}/address
		web POST /api/v1/products/{slug}/reviews
		batch GET /api/v1/reports/sales/{date}
		web POST /api/v1/coupons/{short}/redeem
		web POST /api/v1/orders/{uuid}/cancel
		web POST /api/v1/products/search
		web DELETE /api/v1/wishlist/{slug}
		web PATCH /api/v1/users/{user}
		web GET /api/v1/brands/{word}
		web POST /api/v1/password/reset`, unused: `
		web GET /api/v1/admin
		web GET /api/v1/admin/users
		web GET /api/v1/orders/export
		web GET /api/v1/users/{user}/payment-methods
		web DELETE /api/v1/products/{slug}
		web DELETE /api/v1/users/{user}
		web POST /api/v1/products/import
		web POST /api/v1/orders/{uuid}/refund
		web PUT /api/v1/products/{slug}/price
		batch GET /api/v1/reports/payroll/{date}
		batch GET /api/v1/users/{user}
		web GET /metrics`},
	{name: "code hosting, nested names", used: `
		web GET /repos/{org}/{repo}
		web GET /repos/{org}/{repo}/contents/{file}
		web GET /user
		web GET /repos/{org}/{repo}/commits/{sha}
		web GET /repos/{org}/{repo}/pulls/{n}
		web GET /users/{user}
		web GET /repos/{org}/{repo}/issues
		batch POST /repos/{org}/{repo}/statuses/{sha}
		web GET /notifications
		web GET /repos/{org}/{repo}/branches/{branch}
		web GET /orgs/{org}/members
		web POST /repos/{org}/{repo}/issues/{n}/comments
		web GET /users/{user}/repos
		web GET /search/code
		web GET /repos/{org}/{repo}/releases/tags/{semver}
		web GET /orgs/{org}/teams/{word}
		web POST /repos/{org}/{repo}/issues
		web PUT /repos/{org}/{repo}/pulls/{n}/merge
		web PUT /user/starred/{org}/{repo}
		web GET /search/issues
		web GET /gists/{sha}
		web PUT /user/following/{user}
		web DELETE /repos/{org}/{repo}/issues/{n}/labels/{word}
		web POST /repos/{org}/{repo}/forks`, unused: `
		web DELETE /repos/{org}/{repo}
		web GET /repos/{org}/{repo}/keys
		web GET /repos/{org}/{repo}/actions/secrets
		web POST /repos/{org}/{repo}/hooks
		web PUT /repos/{org}/{repo}/contents/{file}
		web GET /orgs/{org}/audit-log
		web GET /user/emails
		web GET /search/users
		web GET /users/{user}/keys
		batch GET /repos/{org}/{repo}
		web GET /admin/tokens`},
	{name: "site with locales and bundles", used: `
		web GET /static/js/{js}
		web GET /{locale}/blog/{title}
		web GET /media/photos/{image}
		web GET /static/css/{css}
		web GET /
		web GET /assets/{vite}
		web GET /{locale}/
		web GET /favicon.ico
		web GET /{locale}/tags/{word}
		web GET /wiki/{wiki}
		web GET /api/session
		web GET /{locale}/pricing
		web GET /s/{short}
		web GET /docs/{file}
		web GET /{locale}/authors/{user}
		web GET /robots.txt
		web POST /api/comments/{n}/like
		web GET /feed.xml
		web GET /{locale}/about
		web GET /archive/{date}
		web POST /api/newsletter
		web GET /unsubscribe/{email}
		web POST /{locale}/contact`, unused: `
		web GET /admin
		web GET /metrics
		web GET /{locale}/drafts/{title}
		web GET /{locale}/staff
		web GET /api/users
		web GET /media/private/{image}
		web GET /static/config.json
		web POST /wiki/{wiki}
		web POST /api/comments/{n}/delete
		web GET /debug/pprof/heap`},
	{
		name: "RPC over HTTP", used: rpcEndpoints(`conversations.history chat.postMessage users.info conversations.list auth.test users.list reactions.add
		conversations.info conversations.replies chat.update files.list users.getPresence search.messages conversations.members team.info emoji.list
		conversations.mark files.info chat.getPermalink reactions.remove pins.list users.setPresence conversations.open bookmarks.list dnd.info chat.delete
		files.upload views.open views.publish usergroups.list reminders.list conversations.join stars.list bots.info conversations.invite pins.add`),
		unused: rpcEndpoints(`admin.users.remove admin.apps.approve auth.revoke conversations.archive files.delete team.accessLogs team.billableInfo users.admin.invite`),
	},

	{name: "help desk with tenants", heldOut: true, used: `
		web GET /t/{tenant}/tickets/{ticket}
		web GET /t/{tenant}/inbox
		web GET /t/{tenant}/tickets/{ticket}/messages
		web GET /t/{tenant}/customers/{key}
		web POST /t/{tenant}/tickets/{ticket}/messages
		web GET /kb/{title}
		web GET /t/{tenant}/agents/{user}/presence
		batch POST /hooks/mail/{short}
		web GET /t/{tenant}/views/{word}
		web PATCH /t/{tenant}/tickets/{ticket}
		web GET /t/{tenant}/attachments/{uuid}/{image}
		web GET /whoami
		web POST /t/{tenant}/tickets
		web GET /t/{tenant}/macros
		batch GET /t/{tenant}/sla/breaches
		web PUT /t/{tenant}/tickets/{ticket}/tags/{word}
		web GET /t/{tenant}/stats/{date}
		web GET /t/{tenant}/contacts/{email}
		web POST /kb/{title}/vote
		web PUT /t/{tenant}/agents/{user}/status
		web GET /t/{tenant}/reports/backlog
		web GET /t/{tenant}/reports/satisfaction
		web POST /t/{tenant}/tickets/{ticket}/escalate`, unused: `
		web GET /t/{tenant}/billing
		web GET /t/{tenant}/api-keys
		web GET /t/{tenant}/reports/salaries
		web GET /t/{tenant}/tickets/deleted
		web GET /t/{tenant}/agents/{user}/sessions
		web DELETE /t/{tenant}/customers/{key}
		web PUT /t/{tenant}/agents/{user}/role
		web POST /kb/{title}/publish
		batch GET /t/{tenant}/inbox
		web GET /internal/flags`},
	{name: "package registry", heldOut: true, used: `
		web GET /simple/{repo}/
		web GET /dl/{repo}/{semver}/archive.tgz
		web GET /v2/{org}/{repo}/blobs/sha256:{sha}
		web GET /api/packages/{repo}
		web HEAD /v2/{org}/{repo}/manifests/{branch}
		web GET /v2/
		web GET /api/packages/{repo}/versions/{semver}
		web GET /api/owner/{user}
		web GET /v2/{org}/{repo}/tags/list
		batch POST /api/scanner/results/{uuid}
		web GET /badge/{repo}.svg
		web GET /api/keyword/{word}
		web GET /api/advisories
		web PUT /v2/{org}/{repo}/manifests/{branch}
		web GET /api/packages/{repo}/dependents
		web POST /api/packages/{repo}/versions
		batch GET /api/changes/{date}
		web GET /api/licenses
		web POST /api/packages/{repo}/star
		web PUT /api/packages/{repo}/maintainers/{user}`, unused: `
		web DELETE /api/packages/{repo}
		web DELETE /v2/{org}/{repo}/manifests/{branch}
		web GET /v2/_catalog
		web GET /api/tokens
		web GET /api/packages/{repo}/secrets
		web GET /api/packages/quarantined
		web GET /api/owner/{user}/tokens
		web POST /api/packages/{repo}/yank
		web POST /api/scanner/results/{uuid}
		web GET /metrics`},
}

func rpcEndpoints(methods string) string {
	var out strings.Builder
	for method := range strings.FieldsSeq(methods) {
		out.WriteString("web POST /api/" + method + "\n")
	}
	return out.String()
}
