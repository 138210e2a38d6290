package gatewayclient

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"time"

	"golang.org/x/oauth2"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// loginTimeout is how long a person has to log in.
const loginTimeout = 10 * time.Minute

// ErrLogin is wrapped by the errors of a login that did not complete.
var ErrLogin = errors.New("the login did not complete")

// Interaction connects a login to the person.
type Interaction struct {
	// Tell shows a message, which can contain text from the gateway.
	Tell func(text string)
	// Notify is like Tell, for a message about an open tunnel. Another program may be using the terminal.
	Notify func(text string)
	// Open opens a URL in a browser on this machine. It may be nil.
	Open func(url string) error
	// Ask reads the code that a browser on any machine displays. It is used only if Open is nil, and may be nil.
	Ask func(context.Context) (string, error)
}

// Login logs in, even if there is a saved login.
func (c *Client) Login(ctx context.Context) (Login, error) {
	old, _ := c.Store.Login(c.Gateway) // currentLogin reports the error
	l, _, err := c.currentLogin(ctx, old.Token, "")
	return l, err
}

// Logout ends the saved login at the gateway and deletes it. It keeps the login if the gateway could not end it, so
// that the logout can be repeated. It reports whether there was a login.
func (c *Client) Logout(ctx context.Context, req logintoken.Logout, resp *logintoken.LoggedOut) (bool, error) {
	l, err := c.Store.Login(c.Gateway)
	if err != nil || l.Token == "" {
		return false, err
	}
	if isCurrent(l) {
		err := c.post(ctx, logintoken.CLILogoutPath, l.Token, req, resp)
		if err != nil && !HasCode(err, logintoken.ProblemLogin) {
			return true, fmt.Errorf("the login has not ended: %w", err)
		}
	}
	return true, os.RemoveAll(c.Store.dir(c.Gateway))
}

func isCurrent(l Login) bool { return isToken(l.Token) && time.Now().Before(l.Expires) }

// currentLogin returns the saved login, unless that has expired or has the rejected token. Otherwise, it logs in and
// reports that the login is fresh. Only one process logs in at a time, and the others then use its login.
func (c *Client) currentLogin(ctx context.Context, rejected, stepUp string) (l Login, fresh bool, err error) {
	saved := func() bool {
		l, err = c.Store.Login(c.Gateway)
		return err != nil || isCurrent(l) && l.Token != rejected
	}
	if saved() {
		return l, false, err
	}
	held, err := c.Store.lock(ctx, c.Gateway, func() { c.User.Tell("waiting for the login that is already in progress") })
	if err != nil {
		return l, false, err
	}
	defer held.Close()
	if saved() {
		return l, false, err
	}
	before := l.Token
	if failedAt := c.failedAt.Load(); c.StopLogins && failedAt != nil && *failedAt == before {
		return l, false, fmt.Errorf("%w earlier, so this command starts no other; to continue, run \"ztctl login --gateway %s\"", ErrLogin, c.Gateway)
	}
	if err := c.checkGateway(ctx); err != nil {
		return l, false, err
	}
	l, err = c.logIn(ctx, stepUp, logintoken.FirstSuffix)
	if again := repetition(err); again != nil {
		c.User.Tell("the identity provider needs your consent, so the login is repeated once")
		l, err = c.logIn(ctx, again.StepUp, logintoken.ConsentSuffix)
	}
	if err != nil {
		c.failedAt.Store(&before)
		return l, false, fmt.Errorf("%w: %w", ErrLogin, err)
	}
	if err := c.Store.saveLogin(c.Gateway, l); err != nil {
		return l, true, err
	}
	c.fetchOutageTokens(ctx, l)
	return l, true, nil
}

// repetition returns the problem with which a gateway asks to repeat a login, or nil.
func repetition(err error) *logintoken.Problem {
	if p, ok := errors.AsType[*logintoken.Problem](err); ok && p.Code == logintoken.ProblemStepUp {
		return p
	}
	return nil
}

// checkGateway returns an error if a login is certain to fail, so that the person does not enter a password in vain.
func (c *Client) checkGateway(ctx context.Context) error {
	err := c.post(ctx, logintoken.CLIExchangePath, "", logintoken.ExchangeRequest{}, &Login{})
	if Temporary(err) || HasCode(err, logintoken.ProblemNotFound) {
		return err
	}
	return nil
}

// logIn obtains a code through a browser and redeems it.
func (c *Client) logIn(ctx context.Context, stepUp, suffix string) (l Login, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, loginTimeout, fmt.Errorf("nobody logged in within %d minutes", loginTimeout/time.Minute))
	defer cancel()
	req := logintoken.TokenRequest{State: rand.Text() + suffix, Verifier: oauth2.GenerateVerifier()}
	address := func(port int) string {
		query := url.Values{
			logintoken.PortParameter: {strconv.Itoa(port)}, logintoken.StateParameter: {req.State},
			logintoken.ChallengeParameter: {oauth2.S256ChallengeFromVerifier(req.Verifier)},
		}
		if stepUp != "" {
			query.Set(logintoken.StepUpParameter, stepUp)
		}
		return c.Gateway.URL(logintoken.CLILoginPath) + "?" + query.Encode()
	}
	redeem := func(code string) error {
		req.Code = code
		if err := c.post(ctx, logintoken.CLITokenPath, "", req, &l); err != nil {
			return err
		}
		if !isCurrent(l) {
			return errors.New("the gateway sent a token that has expired; check this machine's clock")
		}
		return nil
	}
	if c.User.Open == nil && c.User.Ask != nil {
		c.User.Tell("to log in, open this address in a browser on any machine: " + address(0))
		var code string
		if code, err = c.User.Ask(ctx); err == nil {
			err = redeem(code)
		}
	} else {
		err = c.viaLoopback(ctx, req.State, address, redeem)
	}
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return l, err
}

// viaLoopback waits for the browser to deliver the code to a port on this machine (RFC 8252, section 7.3).
func (c *Client) viaLoopback(ctx context.Context, state string, address func(port int) string, redeem func(code string) error) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	callbacks, results, done := make(chan url.Values), make(chan error, 1), make(chan struct{})
	server := &http.Server{ReadHeaderTimeout: 10 * time.Second, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		w.Header().Set("Cache-Control", "no-store")
		w.Header().Set("Connection", "close")
		if r.URL.Path != "/callback" || r.URL.Query().Get("state") != state {
			http.Error(w, "This request does not belong to the login that ztctl is waiting for.", http.StatusBadRequest)
			return
		}
		select {
		case callbacks <- r.URL.Query():
			switch err := <-results; {
			case err == nil:
				io.WriteString(w, "You are logged in. You can close this tab and return to your terminal.\n")
				return
			case repetition(err) != nil:
				io.WriteString(w, "The login needs one more step. If no new tab opens, your terminal shows the address.\n")
				return
			}
		case <-done:
		}
		http.Error(w, "The login did not complete. Your terminal shows the reason.", http.StatusForbidden)
	})}
	go func() { _ = server.Serve(listener) }() // it fails only when the server is shut down
	defer func() {
		close(done)
		soon, cancel := context.WithTimeout(ctx, 500*time.Millisecond) // a browser may hold an unused connection
		defer cancel()
		_ = server.Shutdown(soon)
		_ = server.Close()
	}()

	start := address(listener.Addr().(*net.TCPAddr).Port)
	if c.User.Open == nil {
		c.User.Tell("to log in, open this address in a browser on this machine: " + start)
	} else {
		c.User.Tell("log in with your browser; if it does not open, go to " + start)
		if err := c.User.Open(start); err != nil {
			c.User.Tell("cannot open a browser: " + err.Error())
		}
	}
	select {
	case query := <-callbacks:
		if code := query.Get("code"); code != "" {
			err = redeem(code)
		} else {
			err = fmt.Errorf("the gateway reported %q", query.Get("error"))
		}
		results <- err
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}
