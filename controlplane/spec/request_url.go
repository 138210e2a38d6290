package spec

import (
	"errors"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// urlTestFormat is the log format that introduced URLs in the requests of tests.
const urlTestFormat = 6

var urlRequest = regexp.MustCompile(`^([A-Z_-]+ )?(?i:https?|wss?)://`)

// IsURLRequest reports whether a request is written as "[METHOD] URL". ParseRequest rejects every such text.
func IsURLRequest(text string) bool { return urlRequest.MatchString(text) }

// URLRequest is a request that a client outside the mesh sends to a gateway.
type URLRequest struct {
	Method string // as in ParseRequest, so it may be WS or GRPC
	Host   string // lowercase
	Port   uint32 // 0 if the URL has none
	Path   string // includes the query
	Plain  bool   // the request does not use TLS
}

// ParseURLRequest parses "[METHOD] URL". Its errors do not repeat the URL, which may contain a password.
func ParseURLRequest(text string) (URLRequest, error) {
	method, address, hasMethod := strings.Cut(text, " ")
	if !hasMethod {
		method, address = "GET", text
	}
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" || !slices.Contains([]string{"http", "https", "ws", "wss"}, u.Scheme) {
		return URLRequest{}, errors.New(`write a request to a gateway as "METHOD https://HOST/PATH"`)
	}
	r := URLRequest{Method: method, Plain: u.Scheme == "http" || u.Scheme == "ws", Path: "/"}
	r.Host = strings.ToLower(strings.TrimSuffix(strings.TrimSuffix(u.Host, ":"+u.Port()), "."))
	if u.Port() != "" {
		port, err := strconv.ParseUint(u.Port(), 10, 16)
		if err != nil || port == 0 {
			return r, errors.New("the URL's port must be a number from 1 to 65535")
		}
		r.Port = uint32(port)
	}
	if strings.HasPrefix(u.Scheme, "ws") {
		r.Method = "WS"
	}
	// Use the path as it was written, because url.Parse may change its encoding.
	_, rest, _ := strings.Cut(address, "://")
	rest, _, _ = strings.Cut(rest, "#")
	if i := strings.IndexAny(rest, "/?"); i >= 0 {
		r.Path += strings.TrimPrefix(rest[i:], "/")
	}
	return r, nil
}

// To returns the request in the syntax of ParseRequest, addressed to SERVICE[:PORT].
func (r URLRequest) To(service string) string {
	if r.Method == "GRPC" {
		return r.Method + " " + service + " " + strings.TrimPrefix(r.Path, "/")
	}
	return r.Method + " " + service + " " + r.Path
}

var urlWithUser = regexp.MustCompile(`^[^/]*//[^/?#]*@`)

// checkURLTest validates the request of a test that names a URL.
func (r *documentChecker) checkURLTest(path string, t *ztv1.Test) {
	const hint = `Write the request as "GET https://HOST/PATH", "wss://HOST/PATH" or "GRPC https://HOST/pkg.Service/Method".`
	path += ".request"
	u, err := ParseURLRequest(t.GetRequest())
	switch {
	case err != nil:
		r.report(codeRequest, path, hint, "%v", err)
	case urlWithUser.MatchString(t.GetRequest()):
		r.report(codeRequest, path, "Remove them, and describe the user in as.user.", "the URL must not contain a user name or a password")
	case t.GetAs().GetGateway() == "":
		r.report(codeRequest, path, `Set as.gateway, or write the request as "METHOD SERVICE /PATH".`, "only a request through a gateway can be a URL")
	case u.Method == "TCP":
		r.report(codeRequest, path, `Write the request as "TCP SERVICE".`, "a tunnel has no URL")
	case strings.Contains(u.Path, " "):
		r.report(codeRequest, path, "Write a space as %20.", "the URL must not contain a space")
	case r.checkPublicHost(path, u.Host, false):
		if _, err := ParseRequest(u.To("any/any"), ""); err != nil {
			r.report(codeRequest, path, hint, "%v", err)
		}
	}
}

// URLMentions returns the references that the tests of a route's URLs contain.
func URLMentions(route *Document) []Mention {
	out := routeHostMentions(route)
	for i := range out {
		out[i].What = MentionURL
	}
	return out
}
