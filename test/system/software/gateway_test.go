//go:build system

package software_test

import (
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

// published lists the applications that TestBehindLogin runs, with the lines that their programs must print.
var published = map[string][]string{
	"wordpress": {
		"POST https://wordpress.corp.example/wp-login.php 302 https://wordpress.corp.example/wp-admin/options-permalink.php",
		"path=/wp-admin; secure; HttpOnly", // WordPress has recognized HTTPS
		"uploaded True",
		"title Καλημέρα",
		"search True",
	},
	"jupyter": {"first.ipynb", "('42", "from elsewhere HTTP 403"},
}

var failedRequest = regexp.MustCompile(`(?m)^[A-Z]+ \S+ [45]\d\d.*`)

// TestBehindLogin publishes applications through a gateway with a login. The applications have the same configuration
// as in TestApplications, and keep their own logins. The same programs use them, with the cookie of a person's login.
func TestBehindLogin(t *testing.T) {
	w := edgefleet.New(t, edgefleet.Config{Servers: 1, Gateways: 1})
	const grant = "{from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [%s]%s}}"
	boxes := map[string]*box{}
	var instances []*edgefleet.Instance
	for _, a := range applications {
		if published[a.name] == nil {
			continue
		}
		need(t, a.programs...)
		b := newBox(t, w.NewAddress(), a)
		b.publish(t, a.name+".corp.example", net.JoinHostPort(w.Gateways[0].Address, edgefleet.Port))
		b.serve(t)
		upgrades := ""
		if a.sockets {
			upgrades = ", upgrades: [websocket]"
			w.Documents["Grant shop/"+a.name+"-sockets"] = fmt.Sprintf(grant, a.name, upgrades)
		}
		w.Documents["Workload shop/"+a.name] = fmt.Sprintf("{serves: [{name: http, port: %d, protocol: http, target: %q%s}]}", a.port, b.at(), upgrades)
		w.Documents["EdgeRoute shop/"+a.name] = fmt.Sprintf("{gateways: [edge/public], hosts: [%s], rules: [{to: [{service: %s}]}]}", b.host, a.name)
		w.Documents["Grant shop/"+a.name] = fmt.Sprintf(grant, a.name, "")
		boxes[a.name], instances = b, append(instances, w.NewInstance(a.name, "shop/"+a.name))
	}
	w.Start(instances...)
	for name, b := range boxes {
		t.Run(name, func(t *testing.T) {
			w := w.In(t)
			// Both applications serve this file without their own login, and before they are set up.
			page := b.url + map[string]string{"wordpress": "/readme.html", "jupyter": "/api"}[name]
			w.AwaitStatus(http.StatusUnauthorized, w.Network, page)
			ann := w.Person(name+"-user", "staff")
			w.Await("the application", func() error {
				p, err := ann.Browser.Login(page, ann.Account)
				if err == nil && p.Status != http.StatusOK {
					err = fmt.Errorf("the browser arrived at %s", p)
				}
				return err
			})
			roots := w.Path("ca.pem")
			b.env = []string{"LOGIN=" + ann.Browser.Cookies(page)[logintoken.Cookie], "REQUESTS_CA_BUNDLE=" + roots, "SSL_CERT_FILE=" + roots}
			out := b.run(t, b.address, 2, filepath.Join("testdata", name), "use")
			t.Log(out)
			for _, want := range published[name] {
				if !strings.Contains(out, want) {
					t.Errorf("the output lacks %q", want)
				}
			}
			if failed := failedRequest.FindAllString(out, -1); failed != nil {
				t.Errorf("these requests failed: %q", failed)
			}
			if strings.Contains(out, "http://"+b.host) {
				t.Error("the application generated a URL without TLS")
			}
		})
	}
}

// publish gives the application a public host, whose port 443 leads to a gateway.
func (b *box) publish(t *testing.T, host, gateway string) {
	t.Helper()
	b.host, b.url = host, "https://"+host
	b.relay(t, "443", gateway)
}
