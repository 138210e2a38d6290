// Package portal serves the pages below /.ztmesh/ on every host of an edge gateway. They log people in and out, list
// their services, and explain denials. docs/concepts/gateways.md#logins describes the flow.
//
// The portal has no configuration and holds no secrets. It translates between browsers and LoginService, so any
// instance of a gateway can handle any step of a login. All of its input comes from the internet.
package portal

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"slices"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/agent/internal/leases"
	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/internal/util/fair"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// The paths that only the portal itself refers to.
const (
	startPath    = logintoken.Prefix + "start"      // follows the page that saves the fragment
	finishPath   = logintoken.Prefix + "finish"     // receives the ticket from the login host
	apiLoginPath = logintoken.Prefix + "api-login"  // receives a ticket from the page of another host
	signOutPath  = logintoken.Prefix + "logged-out" // on the login host; follows a logout
	whoamiPath   = logintoken.Prefix + "whoami"
	renewPath    = logintoken.Prefix + "renew" // the proxy calls it for a token that may lack a value
)

// Config configures a Portal.
type Config struct {
	Servers grpc.ClientConnInterface
	Leases  *leases.Holder // holds the tunnels that clients can extend
	Logger  *slog.Logger
	Now     func() time.Time
}

// Portal handles the requests that a gateway's proxy forwards.
type Portal struct {
	cfg      Config
	logins   edgev1.LoginServiceClient
	access   edgev1.AccessServiceClient
	mux      *http.ServeMux
	rates    *fair.Limit
	admitted *fair.Queue
	returns  returnCounter
	logLimit *rate.Limiter
}

// New returns a Portal.
func New(cfg Config) *Portal {
	p := &Portal{
		cfg: cfg, logins: edgev1.NewLoginServiceClient(cfg.Servers), mux: http.NewServeMux(),
		rates: fair.NewLimit(requestsPerMinute), admitted: &fair.Queue{MaxActive: maxActive, MaxWaiting: maxWaiting, MaxFromClient: maxFromClient},
		access: edgev1.NewAccessServiceClient(cfg.Servers), logLimit: rate.NewLimiter(rate.Every(time.Minute), 3),
	}
	for pattern, handle := range map[string]func(*request){
		"GET " + logintoken.Prefix + "{$}":   p.home,
		"GET " + whoamiPath:                  p.whoami,
		"GET " + renewPath:                   p.renew,
		"GET " + logintoken.RefreshPath:      p.refresh,
		"GET " + logintoken.LoginPath:        p.login,
		"GET " + startPath:                   p.start,
		"GET " + logintoken.CallbackPath:     p.callback,
		"GET " + finishPath:                  p.finish,
		"POST " + apiLoginPath:               p.apiLogin,
		"GET " + logintoken.DeniedPath:       p.denied,
		"GET " + logintoken.LogoutPath:       p.confirmLogout,
		"POST " + logintoken.LogoutPath:      p.logout,
		"GET " + signOutPath:                 p.signOut,
		"POST " + logintoken.BackChannelPath: p.backChannelLogout,
		"GET " + logintoken.CLILoginPath:     p.cliLogin,
		"POST " + logintoken.CLITokenPath:    p.cliToken,
		"POST " + logintoken.CLIExchangePath: p.cliExchange,
		"POST " + logintoken.CLITunnelsPath:  p.cliTunnels,
		"POST " + logintoken.CLIExtendPath:   p.cliExtend,
		"POST " + logintoken.CLILogoutPath:   p.cliLogout,

		"GET " + logintoken.AccessPagePath:     p.accessPage,
		"POST " + logintoken.AccessPagePath:    p.submitAccess,
		"POST " + logintoken.AccessRequestPath: p.cliRequestAccess,
		"POST " + logintoken.AccessDecidePath:  p.cliDecideAccess,
		"POST " + logintoken.AccessListPath:    p.cliListAccess,
	} {
		p.mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) { p.handle(newRequest(w, r), handle) })
	}
	return p
}

// ServeHTTP implements http.Handler.
func (p *Portal) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	for name, value := range map[string]string{
		"Cache-Control": "no-store", "Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff",
		"Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
	} {
		w.Header().Set(name, value)
	}
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	r.Body = http.MaxBytesReader(w, r.Body, maxBody)
	if r := newRequest(w, r); r.isPageLoad() && !p.serves(r.URL) {
		r.show(http.StatusNotFound, page{
			Title: "Page not found", Text: []string{"The gateway has no page at this address. Check the address for mistakes."}, Links: []link{homeLink("")},
		})
		return
	}
	p.mux.ServeHTTP(w, r.WithContext(ctx))
}

// serves reports whether the portal handles an address with any method.
func (p *Portal) serves(address *url.URL) bool {
	return slices.ContainsFunc([]string{http.MethodGet, http.MethodPost}, func(method string) bool {
		_, pattern := p.mux.Handler(&http.Request{Method: method, URL: address})
		return pattern != ""
	})
}

func (p *Portal) handle(r *request, handle func(*request)) {
	switch client, now := r.client(), p.cfg.Now(); {
	case p.rates.Allow(client, now) && p.admitted.Enter(r.Context(), client, now):
		defer p.admitted.Leave(client)
		handle(r)
	case r.URL.Path == logintoken.LogoutPath:
		r.showRefusedLogout()
	case r.URL.Path == signOutPath:
		r.showIncompleteLogout("")
	default:
		r.fail(&edgev1.Problem{Code: logintoken.ProblemBusy, Message: "This site is handling too many logins. Try again in a minute."})
	}
}

// Serve serves HTTP/1.1 until ctx is canceled.
func (p *Portal) Serve(ctx context.Context, l net.Listener) error {
	server := &http.Server{
		Handler: p, ReadHeaderTimeout: requestTimeout, ReadTimeout: requestTimeout, MaxHeaderBytes: maxHeaders,
		BaseContext: func(net.Listener) context.Context { return context.WithoutCancel(ctx) }, // closing a connection cancels its request
		ErrorLog:    slog.NewLogLogger(p.cfg.Logger.Handler(), slog.LevelDebug),
	}
	if err := parent.ServeHTTP(ctx, server, l); err != nil {
		return err
	}
	return ctx.Err()
}

// problemOf returns the problem in a response, or a problem for the failure of the call. It returns nil after a success.
func (p *Portal) problemOf(resp interface{ GetProblem() *edgev1.Problem }, err error) *edgev1.Problem {
	if err == nil {
		return resp.GetProblem()
	}
	if p.logLimit.Allow() {
		p.cfg.Logger.Warn("a login page failed, because no server handled its call", "error", err)
	}
	return &edgev1.Problem{Code: logintoken.ProblemUnavailable, Message: "The login service is not available. Try again in a few minutes."}
}
