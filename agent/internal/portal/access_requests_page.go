package portal

import (
	"cmp"
	"crypto/hmac"
	"html"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// formToken returns the value that proves that a form comes from the access page. Sibling hosts can make a browser send
// the login cookie, but cannot read it.
func formToken(login string) string { return verifier(login, "access form") }

// isNavigation reports whether a request may come from a person. An application on the login host shares the page's
// origin, so its scripts could otherwise read the form token and approve requests.
func (r *request) isNavigation() bool {
	mode := r.Header.Get("Sec-Fetch-Mode")
	return mode == "" || mode == "navigate"
}

// accessPage shows the requests of the person who is logged in, with the forms to create and decide requests.
func (p *Portal) accessPage(r *request) {
	if !r.isNavigation() {
		r.failAccess(&edgev1.Problem{Code: logintoken.ProblemDenied, Message: "Scripts cannot read this page. Open it in a tab."})
		return
	}
	if demand := parseStepUp(r.URL.Query().Get(logintoken.StepUpParameter)); demand != nil && r.URL.Query().Has(logintoken.StepUpParameter) {
		p.begin(r, &edgev1.Attempt{ReturnTo: logintoken.AccessPagePath, Demand: demand})
		return
	}
	login := r.cookie(logintoken.Cookie)
	resp, err := p.access.ListAccess(r.Context(), &edgev1.ListAccessRequest{Visit: r.visit(login)})
	switch problem := p.accessProblem(resp, err); {
	case problem.GetCode() == logintoken.ProblemLogin:
		r.redirect(logintoken.LoginPath + "?" + logintoken.AccessPagePath)
	case problem != nil:
		r.failAccess(problem)
	default:
		r.w.Header().Set("Content-Security-Policy", basePolicy+"; form-action 'self'")
		r.w.Header().Set("Cross-Origin-Opener-Policy", "noopener-allow-popups") // separates the page from windows of the same origin
		r.w.Header().Set("Content-Type", "text/html; charset=utf-8")
		io.WriteString(r.w, renderAccess(resp, formToken(login)))
	}
}

// submitAccess handles the forms of the access page.
func (p *Portal) submitAccess(r *request) {
	r.json = false
	login, site := r.cookie(logintoken.Cookie), r.Header.Get("Sec-Fetch-Site")
	field := func(name string) string { return strings.ToValidUTF8(r.PostFormValue(name), "?") }
	if !r.isNavigation() || site != "" && site != "same-origin" || !hmac.Equal([]byte(field("token")), []byte(formToken(login))) {
		r.failAccess(&edgev1.Problem{Code: logintoken.ProblemDenied, Message: "The form is out of date or came from another site, so nothing was changed."})
		return
	}
	var problem *edgev1.Problem
	if action := field("action"); action != "request" {
		_, problem = p.decideAccess(r, login, false, logintoken.AccessDecision{ID: field("id"), Action: action, Comment: field("reason")})
	} else if minutes, err := strconv.ParseUint(cmp.Or(field("minutes"), "0"), 10, 20); err != nil {
		problem = invalid("The duration must be a number of minutes.")
	} else {
		_, problem = p.requestAccess(r, login, false, logintoken.NewAccessRequest{Grant: field("grant"), Reason: field("reason"), Seconds: uint32(minutes) * 60})
	}
	if problem != nil {
		r.failAccess(problem)
		return
	}
	r.redirect(logintoken.AccessPagePath)
}

// failAccess shows a problem. A step-up is only offered as a link, so a login that stays too weak cannot cause a loop.
func (r *request) failAccess(problem *edgev1.Problem) {
	next := link{Text: "Back to the access requests", URL: logintoken.AccessPagePath}
	if problem.GetCode() == logintoken.ProblemStepUp {
		next = link{Text: "Log in again, and then repeat your action", URL: next.URL + "?" + url.Values{logintoken.StepUpParameter: {problem.GetStepUp()}}.Encode()}
	}
	r.show(cmp.Or(problemStatuses[problem.GetCode()], http.StatusBadRequest), page{Title: "Access requests", Text: []string{problem.GetMessage()}, Links: []link{next}})
}

// markup builds an HTML page.
type markup struct{ strings.Builder }

// add appends a template in which each %s stands for a text, which it escapes.
func (m *markup) add(template string, texts ...string) {
	for i, part := range strings.Split(template, "%s") {
		if m.WriteString(part); i < len(texts) {
			m.WriteString(html.EscapeString(texts[i]))
		}
	}
}

func renderAccess(list *edgev1.ListAccessResponse, token string) string {
	var m markup
	form := func() {
		m.add(`<form method="post" action="%s"><input type="hidden" name="token" value="%s">`+"\n", logintoken.AccessPagePath, token)
	}
	m.add("<h2>Request access</h2>\n")
	if len(list.GetGrants()) == 0 {
		m.add("<p>There is no access that you can request.</p>\n")
	} else {
		form()
		m.add(`<p><label>Grant<br><select name="grant">`)
		for _, g := range list.GetGrants() {
			m.add(`<option value="%s">%s: %s, for at most %s</option>`, g.GetGrant(), g.GetGrant(), phrase.List(g.GetServices(), 5), durationText(g.GetMaxSeconds()))
		}
		m.add(`</select></label></p>
<p><label>Minutes (by default 60, or the grant's maximum if that is less)<br><input name="minutes" type="number" min="1"></label></p>
<p><label>Reason<br><input name="reason" required maxlength="1024" size="40"></label></p>
<button name="action" value="request">Request access</button></form>` + "\n")
	}
	m.add("<h2>Requests</h2>\n")
	if len(list.GetRequests()) == 0 {
		m.add("<p>There are no requests that you made or may approve.</p>\n")
	}
	for _, a := range list.GetRequests() {
		m.add("<section><h3><bdi>%s</bdi> for %s: %s</h3>\n<dl>\n", accessOf(a).Requester(), a.GetGrant(), a.GetState())
		for _, f := range accessFacts(a) {
			if f.Value != "" {
				m.add("<dt>%s</dt><dd><bdi>%s</bdi></dd>\n", f.Name, f.Value)
			}
		}
		m.add("</dl>\n")
		if actions := accessActions(a); actions != nil {
			form()
			// A text area does not submit the form when Enter is pressed, which would approve the request.
			m.add(`<input type="hidden" name="id" value="%s"><p><label>Comment (optional)<br><textarea name="reason" maxlength="1024" rows="1" cols="40"></textarea></label></p>`, a.GetId())
			for _, action := range actions {
				label := strings.ToUpper(action[:1]) + action[1:]
				m.add(`<button name="action" value="%s" aria-label="%s request %s">%s</button> `, action, label, a.GetId(), label)
			}
			m.add("</form>\n")
		}
		m.add("</section>\n")
	}
	if list.GetTruncated() {
		m.add("<p>The lists are incomplete. To see the rest, run ztctl access list with a namespace.</p>\n")
	}
	frame := page{Title: "Access requests", Facts: userFacts(list.GetUser()), Links: []link{{Text: "Log out", URL: logintoken.LogoutPath}}}.render()
	return strings.Replace(frame, "</main>", m.String()+"</main>", 1)
}

func accessFacts(a *edgev1.Access) []fact {
	facts := []fact{
		{"Subject", a.GetProvider() + "/" + a.GetSubject()},
		{"Reason", a.GetReason()},
		{"Services", strings.Join(a.GetServices(), ", ")},
		{"Duration", durationText(a.GetSeconds())},
		{"Request ID", a.GetId()},
		{"Decided by", a.GetDecidedBy()},
		{"Comment", a.GetComment()},
	}
	if accessActions(a) != nil {
		facts = append(facts, fact{"Expires", a.GetUntil().AsTime().Format("2006-01-02 15:04 MST")})
	}
	return facts
}

// accessActions returns the decisions that the page offers for a request.
func accessActions(a *edgev1.Access) []string {
	switch {
	case a.GetState() == "pending" && !a.GetOwn():
		return []string{logintoken.ActionApprove, logintoken.ActionDeny}
	case a.GetState() == "pending" || a.GetState() == "approved":
		return []string{logintoken.ActionRevoke}
	}
	return nil
}

func durationText(seconds uint32) string {
	switch n := int(seconds); {
	case n%3600 == 0:
		return phrase.Count(n/3600, "hour", "hours")
	case n%60 == 0:
		return phrase.Count(n/60, "minute", "minutes")
	default:
		return phrase.Count(n, "second", "seconds")
	}
}
