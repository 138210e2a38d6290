package browser

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"golang.org/x/net/html"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// Page is the result of a navigation.
type Page struct {
	URL     *url.URL // the address bar
	Status  int
	Header  http.Header
	Body    string
	Form    *Form    // the first form, or nil
	Visited []string // every URL that was requested since Open, in order

	refresh *url.URL // the target of a meta refresh
}

// Form is an HTML form.
type Form struct {
	Action *url.URL
	Post   bool
	Fields url.Values // the values that the browser would submit without any input
}

// Asks reports whether the page's form has a field, such as "password" or "otp".
func (p *Page) Asks(field string) bool { return p.Form != nil && p.Form.Fields.Has(field) }

// String describes the page for a failure message.
func (p *Page) String() string {
	return fmt.Sprintf("%s (status %d): %s", p.URL, p.Status, phrase.Truncate(p.Body, 4000, "..."))
}

// parse finds the form and the meta refresh of an HTML page, including those in noscript elements.
func (p *Page) parse() error {
	if !strings.HasPrefix(p.Header.Get("Content-Type"), "text/html") {
		return nil
	}
	document, err := html.ParseWithOptions(strings.NewReader(p.Body), html.ParseOptionEnableScripting(false))
	if err != nil {
		return err
	}
	for n := range document.Descendants() {
		switch a := attributes(n); {
		case n.Type != html.ElementNode:
		case n.Data == "form" && p.Form == nil:
			p.Form = &Form{Post: strings.EqualFold(a["method"], "post"), Fields: fieldsOf(n)}
			p.Form.Action, err = p.URL.Parse(a["action"])
		case n.Data == "meta" && strings.EqualFold(a["http-equiv"], "refresh"):
			if _, address, ok := strings.Cut(a["content"], "="); ok {
				p.refresh, err = p.URL.Parse(strings.Trim(address, `'" `))
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// fieldsOf returns the values of a form's inputs and of its first submit button.
func fieldsOf(form *html.Node) url.Values {
	fields, pressed := url.Values{}, false
	for n := range form.Descendants() {
		if n.Type != html.ElementNode || n.Data != "input" && n.Data != "button" && n.Data != "textarea" {
			continue
		}
		a := attributes(n)
		_, checked := a["checked"]
		submits := a["type"] == "submit" || n.Data == "button" && a["type"] == ""
		skipped := a["type"] == "button" || submits && pressed || (a["type"] == "checkbox" || a["type"] == "radio") && !checked
		if pressed = pressed || submits; a["name"] != "" && !skipped {
			fields.Add(a["name"], a["value"])
		}
	}
	return fields
}

func attributes(n *html.Node) map[string]string {
	values := map[string]string{}
	for _, a := range n.Attr {
		values[a.Key] = a.Val
	}
	return values
}
