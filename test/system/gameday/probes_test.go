//go:build system

package gameday

import (
	"cmp"
	"context"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/xds"
)

// A probe is a call whose verdict the steps can change.
type probe struct {
	path
	method, target string  // empty for a TCP connection
	user           *person // may be nil
	login          bool    // the user sends the login cookie instead of the bearer token
}

// A path leads from a client through one or two proxies to a port.
type path struct {
	caller, callee *edgefleet.Instance // an external service has no callee, and neither has bank/books
	members        []string            // the workloads of bank/books, if that is the service
	service, port  string
	host           string
	number         string // the port number in the URL; may be empty
	credential     string // the Credential that the calls need, if any
	plain          bool   // the client of the gateway does not use TLS
}

// verdicts tells for each probe whether it is allowed.
type verdicts map[*probe]bool

func (v verdicts) has(p *probe) bool {
	_, ok := v[p]
	return ok
}

func (w *world) viaSidecar(caller, callee *edgefleet.Instance) path {
	namespace, name, _ := strings.Cut(callee.Workload, "/")
	return path{caller: caller, callee: callee, service: callee.Workload, port: "http", host: name + "." + namespace + ".mesh"}
}

func (w *world) viaGateway(host string, callee *edgefleet.Instance, certificate string) path {
	return path{caller: w.gateway, callee: callee, service: callee.Workload, port: "http", host: host, credential: certificate}
}

// goldRequest is allowed only while the route sets the header that the Grant bank/gold tests.
const goldRequest = "GET /gold/1"

func (w *world) newProbes() (probes []*probe) {
	add := func(via path, user *person, login bool, requests ...string) {
		for _, r := range requests {
			method, target, _ := strings.Cut(r, " ")
			probes = append(probes, &probe{via, method, target, user, login})
		}
	}
	all := []string{"GET /items/1", "POST /items/1", "GET /reports/1"}
	site, api := w.viaGateway(ordersHost, w.orders, mainCertificate), w.viaGateway(apiHost, w.ledger, mainCertificate)
	for _, caller := range []*edgefleet.Instance{w.gateway, w.web} {
		add(w.toBooks(caller), nil, false, all[0], all[1])
	}
	plain := w.viaGateway(apiHost, w.ledger, "")
	plain.plain = true
	pay := path{caller: w.web, service: "shop/pay", port: "external", host: "localhost", credential: payKey}
	for _, via := range []path{w.viaSidecar(w.web, w.orders), w.viaSidecar(w.web, w.ledger), w.viaSidecar(w.ledger, w.orders), pay, api} {
		add(via, nil, false, all...)
	}
	byNumber := func(caller *edgefleet.Instance, port, number string) path {
		via := w.viaSidecar(caller, w.orders)
		via.port, via.number = port, number
		return via
	}
	add(byNumber(w.web, "metrics", "9090"), nil, false, all[0], all[2])
	add(byNumber(w.web, "http", "8080"), nil, false, all[0])
	add(byNumber(w.ledger, "metrics", "9090"), nil, false, all[0]) // never allowed
	add(w.viaSidecar(w.clerk, w.steady.vault), nil, false, all[0], all[1])
	add(api, nil, false, goldRequest)
	add(w.viaSidecar(w.clerk, w.orders), nil, false, all[0]) // never allowed
	add(site, nil, false, all[0])                            // never allowed
	add(w.viaGateway(storeHost, w.ledger, storeCertificate), nil, false, all[0], "GET /home/1")
	add(api, nil, false, "GET "+routePrefix+"/items/1", "POST "+routePrefix+"/items/1", "GET "+routePrefix+"/home/1")
	add(w.viaGateway(otherHost, w.ledger, mainCertificate), nil, false, all[1], "GET /home/1")
	add(plain, nil, false, all[1], "GET /home/1")
	add(plain, w.people[0], false, "GET /home/1")
	for _, p := range w.people {
		add(site, p, true, append(all, "GET /home/1")...)
		for _, via := range []path{site, api, w.viaSidecar(w.web, w.orders), w.viaSidecar(w.web, w.ledger)} {
			add(via, p, false, all[0])
		}
	}
	for _, caller := range []*edgefleet.Instance{w.web, w.ledger} {
		probes = append(probes, &probe{path: path{caller: caller, callee: w.orders, service: "shop/orders", port: "db"}})
	}
	return probes
}

func (p path) public() bool { return p.caller.Workload == edgefleet.Gateway }

func (p path) crosses(workload string) bool {
	return p.caller.Workload == workload || p.leadsTo(workload)
}

// leadsTo reports whether a name is the path's service, or one of that service's workloads.
func (p path) leadsTo(name string) bool { return p.service == name || slices.Contains(p.members, name) }

// origin returns the start of the URLs of a public path.
func (p path) origin() string {
	if p.plain {
		return "http://" + p.host
	}
	return "https://" + p.host
}

// newRequest returns a request for the caller's proxy. The headers are pairs of names and values.
func (p path) newRequest(ctx context.Context, method, target string, headers ...string) *http.Request {
	origin := "http://" + net.JoinHostPort(p.caller.Egress, strconv.Itoa(xds.EgressPort))
	if p.public() {
		origin = p.origin()
	}
	req, err := http.NewRequestWithContext(ctx, method, origin+target, nil)
	if err != nil {
		panic(err)
	}
	req.Host = strings.TrimSuffix(p.host+":"+p.number, ":")
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	return req
}

// hasUser reports whether the proxies must see a user. Plain HTTP has none, even if the client sends a token.
func (p *probe) hasUser() bool { return p.user != nil && !p.plain }

// question returns the arguments of "ztctl can".
func (p *probe) question() []string {
	args := []string{p.caller.Workload, fmt.Sprintf("%s %s:%s %s", p.method, p.service, cmp.Or(p.number, p.port), p.target)}
	if p.method == "" {
		args[1] = fmt.Sprintf("TCP %s:%s", p.service, p.port)
	} else if p.public() {
		args[1] = p.method + " " + p.origin() + p.target
	}
	if p.hasUser() {
		args = append(args, "--user", "corp:"+p.user.Subject, "--claim", "groups="+p.user.group)
	}
	return args
}

func (p *probe) String() string {
	text := strings.Join(p.question()[:2], " -> ")
	switch {
	case p.login:
		return text + " with the login of " + p.user.User
	case p.user != nil:
		return text + " with the bearer token of " + p.user.User
	}
	return text
}

// A result is the outcome of a probe that reached its application.
type result struct {
	echo
	certificate string // of the gateway, in PEM format
}

// send returns an error unless the probe reaches its application. Proxies deny calls in several ways, such as a status
// or a closed connection, so the error has no particular form. Each call to the gateway uses a new connection.
func (d *day) send(ctx context.Context, p *probe) (result, error) {
	if p.method == "" {
		conn, err := dial(ctx, p.caller.Egress+":"+dbPort)
		if err != nil {
			return result{}, err
		}
		return result{echo: echo{Port: p.service + ":" + p.port}}, exchange(conn, "ping", "ping")
	}
	if p.public() {
		return fetch(d.Network.Client().Transport, p.request(ctx))
	}
	return fetch(d.sidecars, p.request(ctx))
}

func (p *probe) request(ctx context.Context) *http.Request {
	req := p.newRequest(ctx, p.method, p.target)
	if p.login {
		req.Header.Set("Cookie", p.user.cookie)
	} else if p.user != nil {
		req.Header.Set("Authorization", "Bearer "+p.user.token)
	}
	return req
}

func fetch(transport http.RoundTripper, req *http.Request) (r result, err error) {
	resp, err := open(transport, req, http.StatusOK)
	if err != nil {
		return r, err
	}
	defer resp.Body.Close()
	if resp.TLS != nil {
		r.certificate = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: resp.TLS.PeerCertificates[0].Raw}))
	}
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return r, fmt.Errorf("the headers arrived, but the body did not: %w", err)
	}
	return r, json.Unmarshal(body, &r.echo)
}

// open sends a request whose response must have the given status.
func open(transport http.RoundTripper, req *http.Request, status int) (*http.Response, error) {
	resp, err := transport.RoundTrip(req)
	if err != nil || resp.StatusCode == status {
		return resp, err
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(io.LimitReader(resp.Body, 160))
	return nil, fmt.Errorf("status %d, reason %q, body %q", resp.StatusCode, resp.Header.Get("X-Ztmesh-Reason"), body)
}

// dial opens a TCP connection that lasts as long as ctx.
func dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err == nil {
		context.AfterFunc(ctx, func() { conn.Close() })
	}
	return conn, err
}

func exchange(conn io.ReadWriter, send, want string) error {
	if _, err := io.WriteString(conn, send); err != nil {
		return err
	}
	got := make([]byte, len(want))
	if n, err := io.ReadFull(conn, got); err != nil || string(got) != want {
		return fmt.Errorf("received %q (%v), want %q", got[:n], err, want)
	}
	return nil
}

var errHung = fmt.Errorf("got no complete response within %s", patience)

// try sends a probe once, and returns an error unless the outcome is the expected one.
func (d *day) try(p *probe) (allowed bool, err error) {
	ctx, cancel := context.WithTimeout(d.T.Context(), patience)
	defer cancel()
	r, err := d.send(ctx, p)
	want := d.promised[p] && !d.hinders(p)
	switch {
	case ctx.Err() != nil:
		return false, fmt.Errorf("%w: %w", errHung, err)
	case err != nil && want:
		return false, fmt.Errorf("was denied (%w), want it allowed", err)
	case err != nil:
		return false, nil
	case !want:
		return true, errors.New("was allowed, want it denied")
	}
	if err := d.checkArrival(p, r); err != nil || p.members == nil {
		return true, err
	}
	return true, d.confirmed.Load().checkShares(func() (result, error) { return d.send(ctx, p) })
}

// checkArrival checks that an allowed probe used the current routes and secrets, and kept its identity.
func (d *day) checkArrival(p *probe, r result) error {
	secret := d.secrets[p.credential]
	if d.documents["Credential "+p.credential] == "" && p.public() {
		secret = d.secrets[mainCertificate]
	}
	target, release := d.forwarded(p)
	switch service, port, _ := strings.Cut(r.Port, ":"); {
	case !p.leadsTo(service) || port != p.port:
		return fmt.Errorf("reached %s, want %s:%s", r.Port, p.service, p.port)
	case p.login && r.Subject != p.user.Subject:
		return fmt.Errorf("arrived with the subject %q, want %q", r.Subject, p.user.Subject)
	case p.plain && r.Authorization+r.Subject != "":
		return fmt.Errorf("arrived with the authorization %q and the subject %q, want neither", r.Authorization, r.Subject)
	case p.hasUser() && p.callee == d.ledger && r.Authorization != "Bearer "+p.user.token:
		return fmt.Errorf("arrived with the authorization %q, want the unchanged token", r.Authorization)
	case p.credential == payKey && r.Authorization != secret:
		return fmt.Errorf("arrived with the key %q, want %q", r.Authorization, secret)
	case p.public() && !strings.HasPrefix(secret, r.certificate):
		return errors.New("got another certificate than the one that was set last")
	case r.Path != target || r.Release != release:
		return fmt.Errorf("arrived with the path %q and the release %q, want %q and %q", r.Path, r.Release, target, release)
	}
	return nil
}

// survey calls ask for each probe, a few at a time, and returns the verdicts and the errors. It gives up after a
// timeout, because each further one would take as long.
func survey(probes []*probe, ask func(*probe) (bool, error)) (verdicts, error) {
	var (
		mu   sync.Mutex // guards out
		out  = verdicts{}
		errs = make([]error, len(probes))
	)
	group, ctx := errgroup.WithContext(context.Background())
	group.SetLimit(4)
	for i, p := range probes {
		group.Go(func() error {
			if ctx.Err() != nil {
				return nil
			}
			allowed, err := ask(p)
			if err != nil {
				errs[i] = fmt.Errorf("%s: %w", p, err)
			}
			mu.Lock()
			defer mu.Unlock()
			if out[p] = allowed; errors.Is(err, errHung) {
				return err
			}
			return nil
		})
	}
	group.Wait()
	return out, errors.Join(errs...)
}
