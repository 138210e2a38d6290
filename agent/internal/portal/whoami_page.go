package portal

import (
	"net/http"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// home shows who is logged in.
func (p *Portal) home(r *request) {
	switch user, problem := p.describe(r); {
	case problem == nil:
		r.show(http.StatusOK, page{
			Title: "You are logged in", Links: []link{{Text: "Log out", URL: logintoken.LogoutPath}},
			Facts: append(userFacts(user), fact{"Valid until", user.GetExpires().AsTime().UTC().Format("2006-01-02 15:04 MST")}),
		})
	case problem.GetCode() == logintoken.ProblemLogin:
		r.show(http.StatusOK, page{
			Title: "You are not logged in here", Text: []string{"Open the site that you want to visit. It will ask you to log in."},
			Links: []link{{Text: "Log in", URL: logintoken.LoginPath + "?" + logintoken.Prefix}},
		})
	default:
		r.fail(problem)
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
