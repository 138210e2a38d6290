package demoidp

import (
	_ "embed"
	"html/template"
	"net/http"
)

//go:embed page.html
var pageSource string

var pageTemplate = template.Must(template.New("page").Parse(pageSource))

// page holds the contents of page.html.
type page struct {
	Title, Problem, Text, Hint string
	Form                       string // "password", "code", "logout", or "" for no form
	User                       string
}

func passwordPage(user, problem string) *page {
	return &page{Title: "Sign in", Form: "password", User: user, Problem: problem}
}

func codePage(problem string) *page {
	return &page{Title: "Confirm your identity", Form: "code", Problem: problem}
}

func show(w http.ResponseWriter, status int, p page) {
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'")
	w.WriteHeader(status)
	_ = pageTemplate.Execute(w, p) // fails only if the client has disconnected
}

// fromOwnPage rejects a form that another origin's page has submitted, and reports whether the request may proceed.
func fromOwnPage(w http.ResponseWriter, r *http.Request) bool {
	err := http.NewCrossOriginProtection().Check(r)
	if err != nil {
		show(w, http.StatusForbidden, page{Title: "Invalid request", Problem: "Another site submitted this form."})
	}
	return err == nil
}
