package console

import (
	"crypto/subtle"
	"net/http"
	"net/url"
	"strings"
	"unicode"
	"unicode/utf8"
)

// maxRequestBytes limits the headers of a request, and separately its body.
const maxRequestBytes = 64 << 10

// securityHeaders are set on every response.
var securityHeaders = map[string]string{
	"Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; font-src 'self'; " +
		"connect-src 'self'; worker-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
	"Cross-Origin-Opener-Policy":   "same-origin",
	"Cross-Origin-Resource-Policy": "same-origin",
	"Referrer-Policy":              "no-referrer",
	"X-Content-Type-Options":       "nosniff",
	"X-Frame-Options":              "DENY",
	"Cache-Control":                "no-store", // the assets override this header
}

// ServeHTTP checks a request, and passes it to the API or to the assets.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	for name, value := range securityHeaders {
		w.Header().Set(name, value)
	}
	isCall := strings.HasPrefix(r.URL.Path, "/console/") || strings.HasPrefix(r.URL.Path, "/v1alpha1/")
	if f := checkSource(r, isCall); f != nil {
		f.write(w)
		return
	}
	if !isCall {
		s.assets.ServeHTTP(w, r)
		return
	}
	if f := s.checkCall(r); f != nil {
		f.write(w)
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, maxRequestBytes)
	s.api.ServeHTTP(w, r)
}

// checkSource rejects the requests that a page from another origin can cause.
func checkSource(r *http.Request, isCall bool) *failure {
	// After DNS rebinding, another site's page has the console's address but keeps its own host name. The port is
	// not checked, because a forwarded port can have a different number.
	if !isLoopback((&url.URL{Host: r.Host}).Hostname()) {
		return forbidden("open the address that \"ztctl ui\" printed", "the console responds only at localhost or a loopback address, not at %q", r.Host)
	}
	origin, site := r.Header.Get("Origin"), r.Header.Get("Sec-Fetch-Site")
	ownPage := (origin == "" || origin == "http://"+r.Host) && (site == "" || site == "same-origin" || site == "none")
	// Any page may link to the console, because the assets contain no data.
	followsLink := !isCall && r.Method == http.MethodGet && r.Header.Get("Sec-Fetch-Mode") == "navigate"
	if !ownPage && !followsLink {
		return forbidden("open the address that \"ztctl ui\" printed", "the console does not accept requests from other sites or ports")
	}
	return nil
}

// checkCall authenticates an API call and checks its form.
func (s *Server) checkCall(r *http.Request) *failure {
	if subtle.ConstantTimeCompare([]byte(r.Header.Get("Authorization")), []byte("Bearer "+s.token)) != 1 {
		return &failure{
			http.StatusUnauthorized, "token", "the console's token is missing or is from an earlier run",
			"open the address that \"ztctl ui\" printed; the token changes each time that the command starts",
		}
	}
	if r.Method != http.MethodGet && r.Method != http.MethodPost {
		return errReadOnly
	}
	if r.ContentLength > maxRequestBytes {
		return invalid("shorten the input", "the request is larger than %d KiB", maxRequestBytes>>10)
	}
	// A denial is identified by its host and path, which the sender of the denied request chose. They reach a command
	// only as a part of a validated document.
	query, err := url.QueryUnescape(r.URL.RawQuery)
	namesDenial := r.URL.Path == "/console/v1/explanation" && utf8.ValidString(query)
	if err != nil || !isText(r.URL.Path) || !isText(query) && !namesDenial {
		return invalid("check the link", "the address contains an invalid escape sequence or a control character")
	}
	return nil
}

// isText reports whether s is valid UTF-8 without control characters. Input must pass this check before it
// becomes part of a command, because a terminal interprets control characters even inside quotes.
func isText(s string) bool { return utf8.ValidString(s) && !strings.ContainsFunc(s, unicode.IsControl) }
