//go:build soak && linux

package soak

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// requests sends an allowed request on a persistent connection, and a denied one on a new connection.
func (m *mesh) requests(ctx context.Context, n int) error {
	return errors.Join(
		fleet.Get(ctx, m.reused, m.web.Egress, orders, fmt.Sprint("/open/p", n)),
		fleet.WantDenied(fleet.Get(ctx, m.once, m.web.Egress, orders, fmt.Sprint("/closed/p", n))),
	)
}

// external sends an allowed and a denied request to the service behind the egress gateway.
func (m *mesh) external(ctx context.Context, n int) error {
	return errors.Join(
		fleet.Get(ctx, m.once, m.web.Egress, "localhost", fmt.Sprint("/open/p", n)),
		fleet.WantDenied(fleet.Get(ctx, m.once, m.web.Egress, "localhost", fmt.Sprint("/closed/p", n))),
	)
}

// connection exchanges a message on a new TCP connection.
func (m *mesh) connection(ctx context.Context, n int) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", m.web.Egress+":9000")
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	return exchange(conn, fmt.Sprint("message ", n), fmt.Sprint("message ", n))
}

func exchange(conn io.ReadWriter, send, want string) error {
	if _, err := io.WriteString(conn, send); err != nil {
		return err
	}
	got := make([]byte, len(want))
	if _, err := io.ReadFull(conn, got); err != nil || string(got) != want {
		return fmt.Errorf("received %q instead of %q: %v", got, want, err)
	}
	return nil
}

// visit logs a new user in. Of four users, one is denied, one leaves the login to expire, and two log out, which must
// end their WebSocket and invalidate their cookie.
func (m *mesh) visit(ctx context.Context, n int) error {
	m.logins.Lock()
	defer m.logins.Unlock()
	name, group, status := fmt.Sprint("user", n), "staff", http.StatusOK
	if n%4 == 3 {
		group, status = "guests", http.StatusForbidden
	}
	b, address := m.Network.Browser(), site+"/open/"+name
	if err := m.logIn(b, name, group, status); err != nil || status != http.StatusOK {
		return err
	}
	cookie := logintoken.Cookie + "=" + b.Cookies(address)[logintoken.Cookie]
	if err := m.wantStatus(http.StatusForbidden, site+"/closed/"+name, cookie); err != nil {
		return err
	}
	socket, err := m.openSocket(ctx, site+"/socket/"+name, cookie)
	if err != nil {
		return err
	}
	defer socket.Close()
	defer context.AfterFunc(ctx, func() { socket.Close() })()
	for range 3 {
		if err := exchange(socket, "\x81\x82\x00\x00\x00\x00hi", "\x81\x02hi"); err != nil { // a text frame with a mask of zero
			return fmt.Errorf("WebSocket: %w", err)
		}
		time.Sleep(time.Second)
	}
	if n%4 == 2 {
		return nil
	}
	page, err := b.Open(site + logintoken.LogoutPath)
	if err == nil {
		page, err = b.Submit(page, nil)
	}
	if err != nil || page.Status >= http.StatusBadRequest {
		return fmt.Errorf("the logout ended at %v: %v", page, err)
	}
	if io.Copy(io.Discard, socket); ctx.Err() != nil {
		return errors.New("the WebSocket stayed open after the logout")
	}
	return poll.Until(ctx, func() error { return m.wantStatus(http.StatusUnauthorized, address, cookie) })
}

// fillTokenCaches logs in as many users as a gateway's proxy remembers. Otherwise, the proxies' caches of verified
// tokens would grow for 14 hours, and hide a leak.
func (m *mesh) fillTokenCaches(ctx context.Context) error {
	const cachedTokens = 10_000
	logins, ctx := errgroup.WithContext(ctx)
	logins.SetLimit(4)
	for n := 0; n < cachedTokens && ctx.Err() == nil; n++ {
		if n%1000 == 0 {
			fmt.Printf("soak: filling the token caches, %d of %d logins\n", n, cachedTokens)
		}
		b := m.Network.BrowserAt(netip.AddrFrom4([4]byte{127, 0, 1, byte(1 + n%50)})) // the gateway limits the logins from one address
		logins.Go(func() error { return m.logIn(b, fmt.Sprint("early", n), "staff", http.StatusOK) })
	}
	return logins.Wait()
}

// logIn creates a user, who then opens a page that must have the given status.
func (m *mesh) logIn(b *browser.Browser, name, group string, status int) error {
	m.Provider.SetUser(demoidp.User{Name: name, Password: "password", Subject: "id-" + name, Email: name + "@corp.example", Groups: []string{group}})
	address := site + "/open/" + name
	page, err := b.Login(address, browser.Account{User: name, Password: "password"})
	if err != nil || page.Status != status || status == http.StatusOK && page.URL.String() != address {
		return fmt.Errorf("the login of %s should end with status %d, but ended at %v: %v", name, status, page, err)
	}
	return nil
}

func (m *mesh) wantStatus(status int, address, cookie string) error {
	if resp := m.Network.Get(address, "Cookie", cookie); resp.Status != status {
		return fmt.Errorf("%s: got status %d instead of %d: %.200s", address, resp.Status, status, resp.Body)
	}
	return nil
}

func (m *mesh) openSocket(ctx context.Context, address, cookie string) (io.ReadWriteCloser, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return nil, err
	}
	req.Header = http.Header{
		"Cookie": {cookie}, "Origin": {site}, "Connection": {"Upgrade"}, "Upgrade": {"websocket"},
		"Sec-Websocket-Version": {"13"}, "Sec-Websocket-Key": {"dGhlIHNhbXBsZSBub25jZQ=="},
	}
	resp, err := m.Network.Client().Transport.RoundTrip(req) // the client's timeout would hide the connection
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusSwitchingProtocols {
		resp.Body.Close()
		return nil, fmt.Errorf("the WebSocket handshake got %s", resp.Status)
	}
	return resp.Body.(io.ReadWriteCloser), nil
}
