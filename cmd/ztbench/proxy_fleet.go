package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// fleetFile passes the identities of the simulated proxies to the processes that simulate them. The file has
// mode 0600 and is deleted after the run.
type fleetFile struct {
	TrustDomain string     `json:"trustDomain"`
	Roots       string     `json:"roots"` // PEM
	Instances   []instance `json:"instances"`
}

// instance is an enrolled instance of a workload.
type instance struct {
	ID       string    `json:"id"`
	Workload string    `json:"workload"`
	Address  string    `json:"address"`
	Kind     proxyKind `json:"kind,omitempty"`
	Pair     string    `json:"pair,omitempty"` // the private key and certificate chain in PEM format

	enrollStart time.Time // when the instance sent its enrollment request
}

func readFleet(path string) (file fleetFile, err error) {
	err = readJSON(path, &file)
	return file, err
}

func readJSON(path string, into any) error {
	b, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	return json.Unmarshal(b, into)
}

func proxiesCommand(in io.Reader, out io.Writer) *cobra.Command {
	return &cobra.Command{
		Use: "proxies", Short: "Simulate proxies, reading commands from stdin", Hidden: true, Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			f := newProxyGroup()
			defer f.disconnect()
			if err := json.NewEncoder(out).Encode(response{}); err != nil {
				return err
			}
			return serveRequests(cmd.Context(), in, out, f.handle)
		},
	}
}

// proxyGroup is the set of proxies that one process simulates.
type proxyGroup struct {
	catalog    *catalog
	proxies    []*proxy
	handshakes chan struct{} // limits how many proxies start a handshake at the same time

	stop func() // closes the connections and waits for them; nil if there are none
	mu   sync.Mutex
	err  error // the first unexpected connection error; guarded by mu

	failures atomic.Int64 // the connections and connection attempts that have failed since the last "failures" request
}

func newProxyGroup() *proxyGroup {
	return &proxyGroup{catalog: newCatalog(), handshakes: make(chan struct{}, 2*runtime.GOMAXPROCS(0))}
}

func (f *proxyGroup) newProxy(i instance) *proxy {
	p := &proxy{instance: i, catalog: f.catalog, resources: map[nameID]holding{}}
	p.decoder.Known = f.catalog.known
	return p
}

func (f *proxyGroup) handle(ctx context.Context, o request) (response, error) {
	switch o.Op {
	case "connect":
		return f.connect(ctx, o)
	case "renew":
		return renewAll(ctx, o)
	case "mark":
		for _, p := range f.proxies {
			p.resetCounters(o.Block)
		}
		return response{}, nil
	case "await":
		return f.await(ctx, o.IDs, o.Busy)
	case "await-update":
		return response{}, f.awaitUpdate(ctx)
	case "failures":
		_ = f.takeError() // the count includes this error
		return response{Failures: int(f.failures.Swap(0))}, nil
	case "count":
		return response{Received: f.received()}, f.takeError()
	}
	return response{}, fmt.Errorf("unknown operation %q", o.Op)
}

// The connect method starts all proxies and waits until each proxy has received all its resources. A proxy
// that was connected before keeps its current resources when it reconnects.
func (f *proxyGroup) connect(ctx context.Context, o request) (response, error) {
	file, err := readFleet(o.Fleet)
	if err != nil {
		return response{}, err
	}
	members := file.Instances[o.From:o.To]
	if f.proxies == nil {
		for _, m := range members {
			p := f.newProxy(m)
			p.floor, p.confirms = o.Floor, o.Confirm
			f.proxies = append(f.proxies, p)
		}
	}
	configs := make([]*tls.Config, len(members))
	if !o.Plain {
		if configs, err = clientTLS(file, members); err != nil {
			return response{}, err
		}
	}
	var mu sync.Mutex // guards the map of completion times
	at, left := map[string]time.Time{}, make(chan struct{}, len(members))
	lives, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	f.stop = func() { cancel(); wg.Wait() }
	for i, p := range f.proxies {
		p.onComplete = func() {
			mu.Lock()
			defer mu.Unlock()
			at[p.ID] = time.Now()
			left <- struct{}{}
		}
		wg.Go(func() { f.keepConnected(lives, p, o.Servers[i%len(o.Servers)], configs[i]) })
	}
	for range f.proxies {
		select {
		case <-left:
		case <-ctx.Done():
			var lacks error
			for _, p := range f.proxies {
				if lacks = p.lacks(); lacks != nil {
					break
				}
			}
			mu.Lock()
			defer mu.Unlock()
			return response{}, errors.Join(fmt.Errorf("only %d of %d proxies received all their resources", len(at), len(f.proxies)), lacks, f.takeError())
		}
	}
	mu.Lock()
	defer mu.Unlock()
	_ = f.takeError() // ignore connection errors, because those proxies have since reconnected
	return response{Times: at}, nil
}

// renewAll renews each instance's workload certificate the way its agent would, with limited concurrency.
func renewAll(ctx context.Context, o request) (response, error) {
	file, err := readFleet(o.Fleet)
	if err != nil {
		return response{}, err
	}
	members := file.Instances[o.From:o.To]
	configs, err := clientTLS(file, members)
	if err != nil {
		return response{}, err
	}
	_, csr, err := newCSR() // all instances share one CSR, because only the server is measured
	if err != nil {
		return response{}, err
	}
	at := make([]time.Time, len(members))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(16)
	for i := range members {
		g.Go(func() error {
			agent := &nodeclient.Client{Servers: []string{o.Servers[i%len(o.Servers)]}, TLS: configs[i]}
			agent.TLS.ServerName = identity.RenewalServerName
			err := agent.Call(ctx, func(ctx context.Context, node ztv1.NodeServiceClient) error {
				_, err := node.Renew(ctx, &ztv1.RenewRequest{SvidCsr: csr})
				return err
			})
			at[i] = time.Now()
			return err
		})
	}
	a := response{Times: map[string]time.Time{}}
	err = g.Wait()
	for i, m := range members {
		a.Times[m.ID] = at[i]
	}
	return a, err
}

// keepConnected connects a proxy and reconnects it the way Envoy does, until ctx is done.
func (f *proxyGroup) keepConnected(ctx context.Context, p *proxy, server string, creds *tls.Config) {
	if p.confirms { // waiting for a response subjects the second connection to the limit on handshakes
		var confirming sync.WaitGroup
		defer confirming.Wait()
		p.onResponse = sync.OnceFunc(func() { confirming.Go(func() { p.keepConfirming(ctx, server, creds) }) })
	}
	backoff := wait.Backoff{First: xds.RetryBase, Max: xds.RetryMax, Jitter: 1}
	for ctx.Err() == nil {
		spoke, err := p.run(ctx, f.handshakes, server, creds)
		if ctx.Err() != nil {
			return
		}
		f.failures.Add(1)
		f.mu.Lock()
		if f.err == nil {
			f.err = fmt.Errorf("%s: %w", p.ID, err)
		}
		f.mu.Unlock()
		if spoke {
			backoff.Reset()
		}
		_ = wait.Sleep(ctx, backoff.Next()) // the loop checks ctx
	}
}

// takeError returns and clears the first unexpected connection error.
func (f *proxyGroup) takeError() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	err := f.err
	f.err = nil
	return err
}

func (f *proxyGroup) disconnect() {
	if f.stop != nil {
		f.stop()
		f.stop = nil
	}
}

// quietTime is the idle period that marks the end of a change. A change counts as complete when no proxy has
// received a response for this long.
var quietTime = 200 * time.Millisecond

// pollInterval is the pause between two readings of the counters. It does not affect the times that they record.
const pollInterval = 20 * time.Millisecond

// The await method waits until each given instance has received a response since the counters were last
// reset. It then waits until all proxies have been idle for quietTime. If busy is true, only the given
// instances must be idle, and a failed connection is not an error.
func (f *proxyGroup) await(ctx context.Context, ids []string, busy bool) (response, error) {
	awaited := map[string]bool{}
	for _, id := range ids {
		awaited[id] = true
	}
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for {
		waiting, last := 0, time.Time{} // proxies still without a response, and the time of the latest response to any proxy
		for _, p := range f.proxies {
			if busy && !awaited[p.ID] {
				continue
			}
			c := p.counters()
			if c.Last.After(last) {
				last = c.Last
			}
			if c.Responses == 0 && awaited[p.ID] {
				waiting++
			}
		}
		if waiting == 0 && time.Since(last) > quietTime {
			if busy {
				return response{Received: f.received()}, nil
			}
			return response{Received: f.received()}, f.takeError()
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return response{}, errors.Join(fmt.Errorf("%d of %d proxies received no response", waiting, len(ids)), f.takeError())
		}
	}
}

// awaitUpdate waits until any proxy has received a resource that Blocks do not change.
func (f *proxyGroup) awaitUpdate(ctx context.Context) error {
	for !slices.ContainsFunc(f.proxies, func(p *proxy) bool { return !p.counters().Updated.IsZero() }) {
		if err := wait.Sleep(ctx, pollInterval); err != nil {
			return fmt.Errorf("no proxy received the update: %w", err)
		}
	}
	return nil
}

// The received method returns the traffic that each proxy has received since a "mark" request last reset the
// counters. It omits proxies that received nothing.
func (f *proxyGroup) received() map[string]counters {
	out := map[string]counters{}
	for _, p := range f.proxies {
		if c := p.counters(); c.Responses > 0 {
			out[p.ID] = c
		}
	}
	return out
}

func clientTLS(file fleetFile, members []instance) ([]*tls.Config, error) {
	parsed, err := identity.ParsePEM([]byte(file.Roots))
	if err != nil {
		return nil, err
	}
	// Parse the roots once and share the result among all simulated proxies. Parsing them for each connection
	// would add a cost that a real Envoy does not have.
	config, err := identity.ClientConfig(identity.Trust{
		TrustDomain: file.TrustDomain, Roots: func() []*x509.Certificate { return parsed }, Now: time.Now,
	})
	if err != nil {
		return nil, err
	}
	out := make([]*tls.Config, len(members))
	for i, m := range members {
		pair, err := identity.ParseKeyPair([]byte(m.Pair))
		if err != nil {
			return nil, err
		}
		out[i] = config.Clone()
		out[i].ServerName = xds.ServerName
		out[i].GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return pair.TLS(), nil }
	}
	return out, nil
}
