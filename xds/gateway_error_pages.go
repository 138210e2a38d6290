package xds

import (
	"fmt"
	"html"
	"strconv"
	"strings"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/wire/pagestyle"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// A page load gets an HTML page instead of the plain text of a proxy's error. The response script replaces the text, because
// a change to the connection manager's local replies would drain the gateway's connections.

// An errorPage explains a status to a person. Its texts are HTML.
type errorPage struct {
	status        uint32
	title, advice string
}

var (
	notFoundPage = errorPage{404, "Page not found", "No application is published at this address. Check the address for mistakes, or ask the person who sent it to you."}
	errorPages   = []errorPage{
		notFoundPage,
		{413, "Upload too large", "This site does not accept that much data in one request. Go back and send less, or ask the owners of this site to raise the limit."},
		{429, "Too many requests", "This site has received too many requests from you or your network. Wait a minute, and then reload this page."},
		{502, "Site not available", "The application sent a response that is not valid. Reload this page, and tell the owners of this site if the problem continues."},
		{503, "Site not available", "The application is not running or cannot be reached. Reload this page in a few minutes, and tell the owners of this site if the problem continues."},
		{504, "Site not responding", "The application did not respond in time. If you have sent a form, check whether it took effect before you send it again. Otherwise, reload this page."},
	}
)

// pageTemplate follows pagestyle.Head. Its arguments are the title twice, a paragraph, and any further HTML.
const pageTemplate = "<title>%s</title></head><body><main>\n<h1>%s</h1>\n<p>%s</p>\n%s</main></body></html>\n"

// errorDetails is the further HTML of an errorPage. Its argument is the status.
const errorDetails = "<dl><dt>Status</dt><dd>%s, from the gateway</dd></dl>\n"

// pageSettings returns the Lua variables with which the response script generates pages.
func (b *builder) pageSettings() string {
	var out strings.Builder
	fmt.Fprintf(&out, "local page_head, page_template, error_details = %q, %q, %q\nlocal error_pages = {\n", pagestyle.Head, pageTemplate, errorDetails)
	for _, p := range errorPages {
		fmt.Fprintf(&out, "  [\"%d\"] = {%q, %q},\n", p.status, p.title, p.advice)
	}
	home := ""
	if login := b.c.Ingress().Login; login != nil {
		host := login.Host
		if login.PublicPort != 443 {
			host += ":" + strconv.Itoa(int(login.PublicPort))
		}
		home = `<p><a href="https://` + html.EscapeString(host) + logintoken.HomeLoginPath + `">See your applications</a></p>` + "\n"
	}
	fmt.Fprintf(&out, "}\nlocal home_link = %q\n", home)
	return out.String()
}

// needsErrorPage matches the errors of the gateway, and those of a callee's proxy that cannot reach its application. It never
// matches an application's response. It also skips most requests that are not page loads, so that a flood of those does
// not run the script.
// The callee marks only the errors that are safe to retry, so a POST that the application drops stays plain text. So does a
// timeout that the callee's proxy reaches before the gateway.
func (b *builder) needsErrorPage() *predicate {
	var statuses []string
	for _, p := range errorPages {
		statuses = append(statuses, strconv.Itoa(int(p.status)))
	}
	startsWith := func(in *input, s string) *predicate {
		return b.matches(in, &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Prefix{Prefix: s}})
	}
	return allOf(
		b.matches(b.responseHeaderInput(":status"), fullMatch(strings.Join(statuses, "|"))),
		anyOf(startsWith(b.headerInput("sec-fetch-mode"), "navigate"), startsWith(b.headerInput("accept"), "text/html")),
		// Envoy 1.39 lacks the matcher input for local replies. The expression comes last, so that few responses evaluate it.
		anyOf(startsWith(b.responseHeaderInput(UncountedHeader), "true"), b.celPredicate("response.code_details != '"+reason.DetailsUpstream+"'")),
	)
}

func (b *builder) responseHeaderInput(name string) *input {
	return b.typedConfig(name, &typematcherv3.HttpResponseHeaderMatchInput{HeaderName: name})
}

// pageNotFound is like notFound for the page loads on the plain HTTP port, which runs no script.
func pageNotFound() *routev3.Route {
	p, r := notFoundPage, notFound()
	navigates := headerMatches("sec-fetch-mode", "(navigate)?")
	navigates.TreatMissingHeaderAsEmpty = true
	r.Match.Headers = []*routev3.HeaderMatcher{navigates, headerMatches("accept", "text/html.*"), headerPresent("x-requested-with", false)}
	r.GetDirectResponse().Body = inlineText(pagestyle.Head + fmt.Sprintf(pageTemplate, p.title, p.title, p.advice, fmt.Sprintf(errorDetails, "404")))
	r.ResponseHeadersToAdd = []*corev3.HeaderValueOption{setHeader("content-type", "text/html; charset=utf-8")}
	return r
}
