package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// The workloads that have real proxies.
var (
	blockedCaller = spec.Ref{Namespace: "real", Name: "caller"}
	bystander     = spec.Ref{Namespace: "real", Name: "bystander"}
	callee        = spec.Ref{Namespace: "real", Name: "callee"}
	gatewayName   = spec.Ref{Namespace: "real", Name: "gateway"}
)

// A realInstance is an agent with an Envoy. It does not intercept, because it shares the network namespace.
type realInstance struct {
	workload spec.Ref
	number   int
}

var (
	blockedInstance, bystanderInstance = realInstance{blockedCaller, 1}, realInstance{bystander, 2}
	gatewayInstances                   = []realInstance{{gatewayName, 3}, {gatewayName, 4}}
	realInstances                      = append([]realInstance{blockedInstance, bystanderInstance, {callee, 5}}, gatewayInstances...)
)

func (i realInstance) address() string { return fmt.Sprint("127.99.0.", i.number) }

func (i realInstance) egress() string { return fmt.Sprint("127.99.1.", i.number) }

func (i realInstance) dataDir(m *mesh) string {
	return filepath.Join(m.dir, fmt.Sprint("agent", i.number))
}

// realProxies runs the real agents of an open mesh in this process. They are always of this version.
type realProxies struct {
	mesh    *mesh
	envoy   string
	app     *httptest.Server
	gateway *gateway

	agents   *errgroup.Group
	lifetime context.Context // of the agents and the streams; ends early if an agent fails
	end      context.CancelFunc

	blocked, spared *openStream
	cuts            chan time.Time // receives the time at which the application sees a request fail
}

func newRealProxies(m *mesh, envoy string) (_ *realProxies, err error) {
	r := &realProxies{mesh: m, cuts: make(chan time.Time, 1)}
	if r.envoy, err = exec.LookPath(envoy); err == nil {
		r.envoy, err = filepath.Abs(r.envoy)
	}
	if err != nil {
		return nil, err
	}
	if r.gateway, err = newGateway(); err != nil {
		return nil, err
	}
	r.app = httptest.NewServer(http.HandlerFunc(r.serveApplication))
	r.lifetime, r.end = context.WithCancel(context.Background())
	r.agents, r.lifetime = errgroup.WithContext(r.lifetime)
	return r, nil
}

// serveApplication responds at once, and ends the response when the request ends.
func (r *realProxies) serveApplication(w http.ResponseWriter, req *http.Request) {
	if c := http.NewResponseController(w); c.EnableFullDuplex() != nil || c.Flush() != nil {
		return
	}
	if _, err := io.Copy(io.Discard, req.Body); err != nil {
		select {
		case r.cuts <- time.Now():
		default:
		}
	}
}

// trickle is a request body that never ends. A gate acts when its caller sends something, so a silent caller would be
// cut only at its next HTTP/2 ping, which does not depend on the servers.
type trickle struct{}

func (trickle) Read(b []byte) (int, error) {
	time.Sleep(50 * time.Millisecond)
	return copy(b, "."), nil
}

// documents returns the documents that the real proxies need, apart from the blocked caller.
func (r *realProxies) documents() string {
	serves := fmt.Sprintf("{serves: [{name: http, port: %d, protocol: http, target: %q}]}", servedPort, r.app.Listener.Addr())
	return workloadDocument(bystander, "{}") + workloadDocument(callee, serves) + r.gateway.documents()
}

// start starts the agents, and waits until their proxies work.
func (r *realProxies) start(ctx context.Context) error {
	if err := r.gateway.setCertificate(ctx, r.mesh); err != nil {
		return err
	}
	for _, i := range realInstances {
		made, err := r.mesh.admin.CreateToken(ctx, &ztv1.CreateTokenRequest{Workload: i.workload.String()})
		if err != nil {
			return err
		}
		token := i.dataDir(r.mesh) + ".token"
		if err := os.WriteFile(token, []byte(made.Token), 0o600); err != nil {
			return err
		}
		a, err := agent.New(agent.Config{
			DataDir: i.dataDir(r.mesh), Workload: i.workload.String(), Servers: []string{r.mesh.addresses.Node}, TokenFile: token,
			Address: i.address(), EgressAddress: i.egress(), OnDemand: true, DrainTimeout: -1, Envoy: agent.Envoy{Path: r.envoy, Concurrency: 1},
		})
		if err != nil {
			return err
		}
		r.agents.Go(func() error {
			if err := a.Run(r.lifetime); err != nil {
				return fmt.Errorf("the agent of %s: %w", i.workload, err)
			}
			return nil
		})
	}
	return r.open(ctx)
}

func (r *realProxies) stop() error {
	r.end()
	err := r.agents.Wait()
	r.app.Close()
	r.gateway.close()
	return err
}

// retry repeats an attempt until it succeeds, ctx is done, or an agent has failed.
func (r *realProxies) retry(ctx context.Context, attempt func() error) error {
	for {
		err := attempt()
		if err == nil || r.lifetime.Err() != nil || wait.Sleep(ctx, 100*time.Millisecond) != nil {
			return err
		}
	}
}

// The open method makes sure that both callers have an open stream, and that a person is logged in.
func (r *realProxies) open(ctx context.Context) error {
	return r.retry(ctx, func() (err error) {
		if r.blocked == nil {
			r.blocked, err = blockedInstance.openStream(r.lifetime)
		}
		if r.spared == nil && err == nil {
			r.spared, err = bystanderInstance.openStream(r.lifetime)
		}
		if err == nil {
			err = r.gateway.logIn(ctx)
		}
		return err
	})
}

// awaitCut waits until the blocked caller's stream has ended, and returns the time at which the application lost it. The
// caller notices a second later, because its Envoy delays closing a connection on which the client is still sending.
func (r *realProxies) awaitCut(ctx context.Context, blocked time.Time) (at time.Time, err error) {
	select {
	case at = <-r.cuts:
	case <-ctx.Done():
		return at, fmt.Errorf("the application still has the blocked caller's stream: %w", ctx.Err())
	}
	if at.Before(blocked) {
		return at, errors.New("a stream ended before the Block")
	}
	select {
	case <-r.blocked.ended:
		r.blocked = nil
		return at, nil
	case <-ctx.Done():
		return at, fmt.Errorf("the blocked caller's stream is still open: %w", ctx.Err())
	}
}

// reconnected returns the number of agents that have not stayed connected since the given time.
func (r *realProxies) reconnected(ctx context.Context, since time.Time) (int, error) {
	status, err := r.mesh.admin.GetStatus(ctx, &ztv1.GetStatusRequest{})
	if err != nil {
		return 0, err
	}
	n := len(realInstances)
	for _, p := range status.Proxies {
		if strings.HasPrefix(p.Workload, callee.Namespace+"/") && p.Connected && p.ConnectedSince.AsTime().Before(since) {
			n--
		}
	}
	return n, nil
}

// check verifies that a Block denies its caller, and has not affected the bystander.
func (r *realProxies) check(ctx context.Context) error {
	select {
	case <-r.spared.ended:
		return fmt.Errorf("the bystander's stream has ended: %w", r.spared.err)
	default:
	}
	if resp, err := blockedInstance.call(ctx, nil); err == nil {
		resp.Body.Close()
		return errors.New("the blocked caller can still call the service")
	}
	resp, err := bystanderInstance.call(ctx, nil)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

// call sends a request to the callee through the instance's proxy. Any status other than 200 is an error.
func (i realInstance) call(ctx context.Context, body io.Reader) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+net.JoinHostPort(i.egress(), strconv.Itoa(xds.EgressPort)), body)
	if err != nil {
		return nil, err
	}
	req.Host = callee.Name + "." + callee.Namespace + ".mesh"
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err == nil && resp.StatusCode != http.StatusOK {
		resp.Body.Close()
		return nil, fmt.Errorf("a call from %s got the status %s", i.workload, resp.Status)
	}
	return resp, err
}

// An openStream is a call to the callee that never ends by itself.
type openStream struct {
	ended chan struct{} // closed after err is set
	err   error
}

func (i realInstance) openStream(ctx context.Context) (*openStream, error) {
	resp, err := i.call(ctx, trickle{}) //nolint:bodyclose // the goroutine closes it
	if err != nil {
		return nil, err
	}
	s := &openStream{ended: make(chan struct{})}
	go func() {
		defer close(s.ended)
		defer resp.Body.Close()
		if _, s.err = io.Copy(io.Discard, resp.Body); s.err == nil {
			s.err = io.EOF
		}
	}()
	return s, nil
}
