package gatewayclient

import (
	"context"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// The values of the header Grpc-Status.
const (
	grpcPermissionDenied = "7"
	grpcUnavailable      = "14"
	grpcUnauthenticated  = "16"
)

// stopTimeout is how long a stopping proxy lets its last responses reach their clients.
const stopTimeout = 250 * time.Millisecond

// SiteProxy forwards the requests of local programs to a Site.
type SiteProxy struct {
	Site *Site
	// OtherUsers turns off the check that a connection comes from this process's user or from root.
	OtherUsers bool
	// Report is called concurrently with the errors of single requests.
	Report func(error)

	ctx        context.Context
	local      *net.TCPAddr
	publicURL  *regexp.Regexp
	rejections rate.Sometimes
}

type peerKey struct{}

// Serve serves HTTP/1.1 and HTTP/2 without TLS, until ctx is done or the listener fails. It can be called only once.
func (p *SiteProxy) Serve(ctx context.Context, l *net.TCPListener) error {
	p.ctx, p.local, p.publicURL, p.rejections.Interval = ctx, l.Addr().(*net.TCPAddr), publicURLPattern(p.Site.Address), 10*time.Second
	// Package net/http answers a path with an invalid escape, such as /100%, with status 400, although a gateway can pass it on.
	server := &http.Server{
		Handler: http.HandlerFunc(p.handle), Protocols: &http.Protocols{}, ReadHeaderTimeout: time.Minute, ErrorLog: log.New(io.Discard, "", 0),
		HTTP2:       &http.HTTP2Config{MaxReceiveBufferPerConnection: 256 << 20}, // covers all streams, so that a stalled upload delays no other
		BaseContext: func(net.Listener) context.Context { return ctx },
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			return context.WithValue(ctx, peerKey{}, sync.OnceValue(func() error {
				if p.OtherUsers {
					return nil
				}
				return CheckUser(c)
			}))
		},
	}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	defer server.Close()
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(l) }()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
	}
	soon, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	defer cancel()
	_ = server.Shutdown(soon)
	return ctx.Err()
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func (p *SiteProxy) handle(w http.ResponseWriter, r *http.Request) {
	err := r.Context().Value(peerKey{}).(func() error)()
	if err == nil {
		err = p.checkRequest(r)
	}
	if err != nil {
		p.rejections.Do(func() { p.Report(err) })
		respondWithError(w, r, http.StatusForbidden, grpcPermissionDenied, err)
		return
	}
	_ = http.NewResponseController(w).EnableFullDuplex() // both protocols support it
	var body *replayBody
	// In full-duplex mode, an HTTP/1 server cannot reuse a connection if the handler may leave part of the body unread.
	closeIfUnread := func() {
		if r.ProtoMajor == 1 && body != nil && !body.ended.Load() {
			w.Header().Set("Connection", "close")
		}
	}
	proxy := &httputil.ReverseProxy{Rewrite: p.rewriteRequest, ErrorLog: log.New(io.Discard, "", 0)}
	proxy.Transport = roundTripper(func(out *http.Request) (*http.Response, error) {
		if out.Body != nil {
			body = &replayBody{source: out.Body, trailer: r.Trailer}
		}
		return p.Site.send(p.ctx, out, body, p.Report)
	})
	proxy.ModifyResponse = func(resp *http.Response) error {
		if resp.StatusCode == http.StatusSwitchingProtocols {
			return nil
		}
		closeIfUnread()
		p.rewriteResponse(resp.Header, r)
		w.Header()["Content-Type"] = nil // the server would guess a missing type
		if resp.ContentLength != 0 {     // a gRPC status without a body must end the stream with its headers
			proxy.FlushInterval = -1
		}
		resp.Body = reportingBody{resp.Body, func(err error) {
			if r.Context().Err() == nil {
				p.Report(&EndedError{p.Site.Address.URL(r.URL.EscapedPath()), err})
			}
		}}
		return nil
	}
	proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, err error) {
		if r.Context().Err() == nil || errors.Is(err, ErrLogin) {
			p.Report(err)
		}
		closeIfUnread()
		status, grpc := statusOf(err)
		respondWithError(w, r, status, grpc, err)
	}
	proxy.ServeHTTP(w, r)
}

// rewriteRequest addresses a request to the site. It keeps the bytes of the path and the query, which the proxies and
// the application interpret.
func (p *SiteProxy) rewriteRequest(r *httputil.ProxyRequest) {
	u, header := r.Out.URL, r.Out.Header
	u.Scheme, u.Host, u.RawQuery, r.Out.Host = "https", p.Site.Address.String(), r.In.URL.RawQuery, ""
	if path, _, _ := strings.Cut(r.In.RequestURI, "?"); u.EscapedPath() != path {
		if u.Opaque = path; strings.HasPrefix(path, "//") {
			u.Opaque = "//" + u.Host + path
		}
	}
	if !strings.EqualFold(header.Get("Upgrade"), "websocket") { // some clients offer h2c
		header.Del("Upgrade")
		header.Del("Connection")
	}
	if header.Get("Origin") != "" { // checkRequest has admitted only the local origin
		header.Set("Origin", p.Site.Address.URL(""))
	}
	if referer, err := url.Parse(header.Get("Referer")); err == nil && referer.Host != "" {
		header.Set("Referer", p.Site.Address.URL(referer.RequestURI()))
	}
}

// publicURLPattern matches the origin of a site's URL at the start of a header's value, of a link, or of the realm of a
// container registry. The first and the second group are the text before and after the origin.
func publicURLPattern(site Address) *regexp.Regexp {
	origin := regexp.QuoteMeta(site.String())
	if site.Port == httpsPort {
		origin += `(?::443)?`
	}
	return regexp.MustCompile(`(?i)(^|<|^Bearer realm=")(?:https?:)?//` + origin + `([/?#>"]|$)`)
}

var (
	cookieDomain = regexp.MustCompile(`(?i);\s*domain\s*=[^;]*`)
	cookieSecure = regexp.MustCompile(`(?i);\s*secure\s*(;|$)`)
)

// rewriteResponse makes a client send its next requests and its cookies to the local port.
func (p *SiteProxy) rewriteResponse(header http.Header, r *http.Request) {
	local := p.local.String()
	if p.isLocal(r.Host) {
		local = r.Host // a client drops its credentials if a redirect changes the name
	}
	for _, name := range []string{"Location", "Content-Location", "Link", "Www-Authenticate"} {
		for i, value := range header[name] {
			header[name][i] = p.publicURL.ReplaceAllString(value, "${1}http://"+local+"${2}")
		}
	}
	for i, cookie := range header["Set-Cookie"] {
		if cookie = cookieDomain.ReplaceAllString(cookie, ""); !strings.HasPrefix(cookie, "__") { // __Host- and __Secure- need the attribute
			cookie = cookieSecure.ReplaceAllString(cookie, "$1")
		}
		header["Set-Cookie"][i] = cookie
	}
}

// reportingBody reports the error that interrupts a response.
type reportingBody struct {
	io.ReadCloser
	report func(error)
}

func (b reportingBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		b.report(err)
	}
	return n, err
}

// statusOf returns the HTTP status and the gRPC status for an error of Site.send. It never returns 401, which clients
// take for the application's response. For example, git would delete its saved password.
func statusOf(err error) (status int, grpc string) {
	_, isDenial := errors.AsType[*DeniedError](err)
	switch {
	case errors.Is(err, ErrLogin), HasCode(err, logintoken.ProblemLogin):
		return http.StatusForbidden, grpcUnauthenticated
	case isDenial, errors.Is(err, errRevoked), HasCode(err, logintoken.ProblemDenied), HasCode(err, logintoken.ProblemApproval), HasCode(err, logintoken.ProblemStepUp):
		return http.StatusForbidden, grpcPermissionDenied
	case HasCode(err, logintoken.ProblemBusy), HasCode(err, logintoken.ProblemUnavailable):
		return http.StatusServiceUnavailable, grpcUnavailable
	}
	return http.StatusBadGateway, grpcUnavailable
}

func respondWithError(w http.ResponseWriter, r *http.Request, status int, grpc string, err error) {
	text := "ztctl connect: " + err.Error()
	if !strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc") {
		http.Error(w, text, status)
		return
	}
	w.Header().Set("Content-Type", "application/grpc")
	w.Header().Set("Grpc-Status", grpc)
	w.Header().Set("Grpc-Message", url.PathEscape(text))
}
