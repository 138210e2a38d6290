package gatewayclient

import (
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
)

// checkRequest rejects the requests that a web page could have sent, and those that are meant for another host.
func (p *SiteProxy) checkRequest(r *http.Request) error {
	switch {
	case !strings.HasPrefix(r.RequestURI, "/") || r.Method == http.MethodConnect:
		return errors.New("rejected a request for a forward proxy; use this port as the server in the URL")
	case !p.isLocal(r.Host) && !p.isPublic(r.Host):
		return fmt.Errorf("rejected a request for the host %q; use http://%s", r.Host, p.local)
	}
	if name := browserHeader(r); name != "" {
		return fmt.Errorf("rejected a request whose %s header suggests a browser, because a web page must not use your login; in a browser, open %s", name, p.Site.Address.URL("/"))
	}
	return nil
}

// isLocal reports whether a Host header names the local address. Any other name could be an attacker's name that resolves
// to this machine. Other addresses are rejected too, because browsers send no Sec-Fetch headers to 0.0.0.0.
func (p *SiteProxy) isLocal(authority string) bool {
	host := (&url.URL{Host: authority}).Hostname()
	addr, _ := netip.ParseAddr(host)
	return strings.EqualFold(host, "localhost") || addr == p.local.AddrPort().Addr().Unmap()
}

// isPublic reports whether a Host header names the site, as "grpcurl -authority" does. A browser states the port that
// it has dialed, so that port is rejected, in case someone controls the name's DNS records.
func (p *SiteProxy) isPublic(authority string) bool {
	u := url.URL{Host: authority}
	port := u.Port()
	if port == "" {
		port = "80"
	}
	return strings.EqualFold(u.Hostname(), p.Site.Address.Host) && port != strconv.Itoa(p.local.Port)
}

// browserHeader returns the name of a header that reveals a browser, or "".
//
// Current browsers send Sec-Fetch-Site to loopback addresses, except with some WebSockets, which have an Origin. An older
// browser's images and links can lack both, but a page can change the User-Agent only after a preflight, which has an Origin.
//
// Other programs send some of these headers too. Node's fetch sends Sec-Fetch-Mode, WebSocket libraries send the
// server's own origin, and PowerShell calls itself Mozilla. No page has the port's origin, because no browser can load one.
func browserHeader(r *http.Request) string {
	for _, name := range []string{"Sec-Fetch-Site", "Sec-Fetch-Dest", "Sec-Fetch-User"} {
		if r.Header[name] != nil {
			return name
		}
	}
	own := "http://" + r.Host
	for _, origin := range r.Header["Origin"] {
		if strings.TrimSuffix(origin, "/") != own {
			return "Origin"
		}
	}
	switch mode, referer, agent := r.Header.Get("Sec-Fetch-Mode"), r.Referer(), r.UserAgent(); {
	case mode == "navigate" || mode == "no-cors":
		return "Sec-Fetch-Mode"
	case strings.Contains(referer, "://") && !strings.HasPrefix(referer+"/", own+"/"):
		return "Referer"
	case strings.HasPrefix(agent, "Mozilla/") && !strings.Contains(agent, "PowerShell/"):
		return "User-Agent"
	}
	return ""
}
