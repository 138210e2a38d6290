package portal

import (
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// home shows who is logged in. On the login host, it also lists the user's services. Every other host only links to that
// list, because the scripts of its application can read its pages.
func (p *Portal) home(r *request) {
	search := printable(strings.ToLower(strings.TrimSpace(r.URL.Query().Get("q"))), maxHost)
	resp, problem := p.describeWith(r, &edgev1.DescribeLoginRequest{Renew: true, ListServices: r.isNavigation(), Search: search})
	loginHost := strings.TrimPrefix(resp.GetLoginOrigin(), "https://") // with its port
	name, _, _ := strings.Cut(loginHost, ":")
	var elsewhere []link
	if name != "" && name != r.host {
		elsewhere = []link{homeLink(resp.GetLoginOrigin())}
	}
	switch problem.GetCode() {
	case "":
	case logintoken.ProblemLogin:
		r.show(http.StatusOK, page{
			Title: "You are not logged in here", Text: []string{"Log in to see the applications and services that you can use or request."},
			Links: append([]link{{Text: "Log in", URL: logintoken.HomeLoginPath, Primary: true}}, elsewhere...),
		})
		return
	case logintoken.ProblemUnavailable:
		r.w.Header().Set("Retry-After", "10")
		r.show(http.StatusServiceUnavailable, page{
			Title: "Your applications cannot be listed", Links: []link{{Text: "Try again", URL: logintoken.Prefix}},
			Text: []string{problem.GetMessage(), "The applications that you are already logged in to are not affected."},
		})
		return
	default:
		r.fail(problem)
		return
	}
	facts := append(userFacts(resp.GetUser()), fact{"Valid until", resp.GetUser().GetExpires().AsTime().UTC().Format("2006-01-02 15:04 MST")})
	pg := page{Title: "You are logged in", Links: elsewhere, Facts: facts}
	switch {
	case resp.GetServices() != nil:
		pg.Title, pg.Text, pg.Facts = "Your applications", []string{"You are logged in as " + facts[0].Value + "."}, facts[1:]
		pg.Body = renderServices(resp.GetServices(), search, loginHost)
		pg.Links = []link{{Text: "Request or approve access", URL: logintoken.AccessPagePath}}
	case loginHost == "":
		pg.Text = []string{"Your applications cannot be listed until the operators have upgraded the mesh's servers."}
	}
	pg.Links = append(pg.Links, link{Text: "Log out", URL: logintoken.LogoutPath})
	r.show(http.StatusOK, pg)
}

// renderServices returns the sections of the home page.
func renderServices(list *edgev1.ServiceList, search, loginHost string) *markup {
	m := new(markup)
	switch {
	case list.GetBusy():
		m.add("<aside><p>Too many people are loading this list. Reload the page in a few seconds.</p></aside>\n")
		return m
	case list.GetPartial():
		m.add(`<aside><p>This list may be incomplete, because no reachable server has your current groups. <a href="%s">Log in again</a> to see all of it.</p></aside>`+"\n",
			startPath+"?"+url.Values{"to": {logintoken.Prefix}}.Encode())
	}
	if list.GetTruncated() {
		m.add("<aside><p>There are too many services for one page. Search for a part of a name to see the others.</p></aside>\n")
	}
	if list.GetTruncated() || search != "" {
		m.add(`<form action="%s"><p><label>Name<br><input type="search" name="q" value="%s"></label></p><button>Search</button></form>`+"\n", logintoken.Prefix, search)
	}
	var pages, commands, requestable markup
	for i, s := range slices.Concat(list.GetSites(), list.GetTunnels()) {
		name, isSite := s.GetHost(), i < len(list.GetSites())
		if !isSite || s.GetPort() != 443 {
			name += ":" + strconv.Itoa(int(s.GetPort()))
		}
		switch {
		case !s.GetAdmitted() && !s.GetStepUp():
		case strings.HasPrefix(name, "*"):
			pages.add("<li>%s<small>Replace the stars with the name of a site.</small>", name)
			pages.endService(s)
		case s.GetPath() != "":
			pages.add(`<li><a href="https://%s%s">%s%s</a>`, name, s.GetPath(), name, strings.TrimSuffix(s.GetPath(), "/"))
			pages.endService(s)
		case isSite:
			commands.add("<li>%s<small>You can send only certain requests.</small><code>ztctl connect %s --gateway %s</code>", name, s.GetHost(), loginHost)
			commands.endService(s)
		default:
			commands.add("<li>%s<code>ztctl connect %s --gateway %s</code>", name, name, loginHost)
			commands.endService(s)
		}
		requestable.offer(s, name)
	}
	m.section("Web applications", &pages)
	m.section("Services for the command line", &commands)
	m.section("Available on request", &requestable)
	switch {
	case len(list.GetSites())+len(list.GetTunnels()) > 0:
	case search != "":
		m.add("<p>None of your services has that text in its name.</p>\n")
	default:
		m.add("<p>There is nothing that you can use or request from this network at this time. Ask the owners of a service for access.</p>\n")
	}
	return m
}

func (m *markup) endService(s *edgev1.ListedService) {
	if s.GetStepUp() {
		m.add("<small>Requires a stronger or more recent login, such as a second factor.</small>")
	}
	m.add("</li>\n")
}

// offer appends an item with the links to request a service's Grants, if it has any.
func (m *markup) offer(s *edgev1.ListedService, name string) {
	if len(s.GetGrants()) == 0 {
		return
	}
	q := accessQuery{}
	if s.GetPath() != "" {
		q.host, q.target = s.GetHost(), s.GetPath()
	}
	if m.add("<li>%s", name); s.GetAdmitted() || s.GetStepUp() {
		m.add(" (more access)")
	}
	for _, q.grant = range s.GetGrants() {
		m.add(`<small><a href="%s">Request %s</a></small>`, q.address(), q.grant)
	}
	m.add("</li>\n")
}

func (m *markup) section(title string, items *markup) {
	if items.Len() > 0 {
		m.add("<h2>%s</h2>\n<ul>\n", title)
		m.WriteString(items.String() + "</ul>\n")
	}
}

// whoami describes the login for scripts.
func (p *Portal) whoami(r *request) {
	user, problem := p.describe(r)
	if problem != nil {
		r.fail(problem)
		return
	}
	r.respond(http.StatusOK, struct {
		logintoken.User
		ACR     string    `json:"acr,omitempty"`
		AMR     []string  `json:"amr,omitempty"`
		Expires time.Time `json:"expires"`
	}{userOf(user), user.GetAcr(), user.GetAmr(), user.GetExpires().AsTime()})
}
