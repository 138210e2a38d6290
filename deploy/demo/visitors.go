package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
)

// The parts of the website's page and of the denial page that the demo prints.
var (
	greeting   = regexp.MustCompile(`Hello, \w+@demo\.example`)
	decisionID = regexp.MustCompile(`\b\d+-[\da-f-]{36}\b`)
)

// newBrowser returns a browser without cookies that trusts the demo's certificate. Its connections close when ctx is
// done.
func (d *demo) newBrowser(ctx context.Context) *browser.Browser {
	roots := x509.NewCertPool()
	roots.AddCert(d.certificate)
	jar, _ := cookiejar.New(nil) // never fails
	return &browser.Browser{Client: &http.Client{
		Jar: jar, Timeout: 2 * patience,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Transport: &http.Transport{
			TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true, DisableKeepAlives: true,
			DialContext: func(_ context.Context, network, address string) (net.Conn, error) {
				conn, err := new(net.Dialer).DialContext(ctx, network, strings.Replace(address, publicHost, localhost, 1))
				if err == nil {
					context.AfterFunc(ctx, func() { conn.Close() })
				}
				return conn, err
			},
		},
	}}
}

// visit opens the website as a script, as a person with access, and as a person without access.
func (d *demo) visit(ctx context.Context) error {
	d.step("Log in, and log out while a stream is open")
	d.say(`The Grant admits the group staff. anna is a member, and ben is not. The proxy of web
verifies each login itself, and passes the user to the application in headers.

`)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	home := d.publicURL() + "/"
	script, err := d.newBrowser(ctx).Client.Get(home)
	if err != nil {
		return err
	}
	script.Body.Close()
	anna := d.newBrowser(ctx)
	allowed, err := anna.Login(home, browser.Account{User: "anna", Password: password})
	if err != nil {
		return err
	}
	denied, err := d.newBrowser(ctx).Login(home, browser.Account{User: "ben", Password: password})
	if err != nil {
		return err
	}
	state, when, err := d.logOutDuringStream(anna)
	if err != nil {
		return err
	}
	d.record("VISITOR,ACTION,RESULT,EXPECTED,DETAILS", []line{
		visitLine("a script", "GET / without a login", strconv.Itoa(script.StatusCode), "401", "no redirect"),
		visitLine("anna", "log in", strconv.Itoa(allowed.Status), "200", greeting.FindString(allowed.Body)),
		visitLine("ben", "log in", strconv.Itoa(denied.Status), "403", decisionID.FindString(denied.Body)),
		visitLine("anna", "open /events, log out", state, "cut", when),
	})
	d.say("\nben's page shows that decision ID, which an admin can pass to \"ztctl explain\".")
	return nil
}

// visitLine returns a table row. The row also fails if the expected details were not found.
func visitLine(visitor, action, got, want, details string) line {
	return line{cells: []string{visitor, action, got, want, details}, ok: got == want && details != ""}
}

// logOutDuringStream opens the event stream, logs out, and describes what happens to the stream.
func (d *demo) logOutDuringStream(b *browser.Browser) (state, when string, err error) {
	events, err := b.Client.Get(d.publicURL() + "/events")
	if err != nil {
		return "", "", err
	}
	defer events.Body.Close()
	if events.StatusCode != http.StatusOK {
		return strconv.Itoa(events.StatusCode), "did not open", nil
	}
	closed := make(chan time.Time, 1)
	go func() {
		_, _ = io.Copy(io.Discard, events.Body) // the gateway resets the stream, so an error is expected
		closed <- time.Now()
	}()
	page, err := b.Open(d.publicURL() + logintoken.LogoutPath)
	if err != nil {
		return "", "", err
	}
	if len(closed) > 0 {
		return "closed", "before the logout", nil
	}
	clicked := time.Now()
	if _, err := b.Submit(page, nil); err != nil {
		return "", "", err
	}
	select {
	case at := <-closed:
		return "cut", fmt.Sprintf("%d ms after the logout", at.Sub(clicked).Milliseconds()), nil
	case <-time.After(patience):
		return "stays", "never interrupted", nil
	}
}
