package envoyoracle

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	"github.com/ztmesh/ztmesh/xds"
)

// Proxy is an Envoy process that tests reuse by reconfiguring it for each workload. It is not safe for
// concurrent use.
type Proxy struct {
	harness *Harness
	id      string
	process *envoy.Process
	log     *accessLog
	address string
	release func() // releases the proxy's address; nil if the proxy has no address yet
}

// Proxy starts an Envoy process that runs until the test ends.
func (c *Harness) Proxy() *Proxy {
	c.t.Helper()
	p := &Proxy{harness: c, id: mesh.NewID(), log: newAccessLog()}
	dir := mesh.ShortDir(c.t)
	nodeDir, roots := filepath.Join(dir, "node"), filepath.Join(dir, "roots.pem")
	c.check(os.Mkdir(nodeDir, 0o700))
	node, err := c.pki.node(p.id)
	c.check(err)
	root := identity.EncodePEM([]*x509.Certificate{c.pki.root.Certificate()})
	for name, r := range map[string]*xds.Resource{xds.NodeFile: node, xds.ControlBundleFile: xds.ControlBundle(c.pki.trustDomain, root)} {
		text, err := xds.File(r)
		c.check(err)
		c.check(os.WriteFile(filepath.Join(nodeDir, name), text, 0o600))
	}
	c.check(os.WriteFile(roots, []byte(c.pki.callers.pem), 0o600))
	boot, err := xds.Bootstrap(xds.BootstrapConfig{
		TrustDomain: c.pki.trustDomain, Workload: "court/proxy", Servers: []string{c.server}, PublicRoots: roots,
		Instance:    xds.Instance{ID: p.id, Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS},
		AdminSocket: filepath.Join(dir, "admin"), NodeDir: nodeDir,
	})
	c.check(err)
	p.process, err = envoy.Start(envoy.Config{
		Bootstrap: boot, Dir: dir, Admin: filepath.Join(dir, "admin"), Stdout: p.log, LogLevel: "error",
		// Drain replaced listeners quickly. A short drain time is safe, because no test client uses the
		// listeners of an earlier configuration.
		Args: []string{"--file-flush-interval-msec", "5", "--drain-time-s", "1", "--drain-strategy", "immediate"},
	})
	c.check(err)
	c.t.Cleanup(func() {
		if err := p.process.Stop(mesh.Patience); err != nil {
			c.t.Error(err)
		}
		if p.release != nil {
			p.release()
		}
		if c.t.Failed() {
			c.t.Logf("log of Envoy %s:\n%s", p.id, p.process.Log())
		}
	})
	return p
}

// configure sends a workload's configuration to the proxy, using a new loopback address. It returns when the
// whole configuration is active.
func (p *Proxy) configure(conf *xds.Config, trust map[string][]byte) error {
	if p.release != nil {
		p.release()
	}
	var err error
	if p.address, p.release, err = mesh.ClaimLoopback(); err != nil {
		return err
	}
	return p.update(conf, trust)
}

// update is like configure, but keeps the proxy's address.
func (p *Proxy) update(conf *xds.Config, trust map[string][]byte) error {
	r, err := xds.Build(conf, xds.Instance{ID: p.id, Address: p.address, Egress: p.address, Secrets: xds.FromADS, Features: xds.Features{OptimizesEdge: true}})
	if err != nil {
		return err
	}
	if err := xdscheck.Consistent(r); err != nil {
		return err
	}
	svid, err := p.harness.pki.svid(conf.ID)
	if err != nil {
		return err
	}
	secrets := []*xds.Resource{svid, xds.Bundle(trust)}
	for _, in := range conf.Inbound {
		if in.ServerFirst {
			secrets = append(secrets, xds.Peers(conf, in.Name, trust))
		}
	}
	ports := []uint32{xds.EgressPort}
	if in := conf.Ingress(); in != nil {
		r, ports = r.WithEndedLogins(xds.EndedLogins(conf.Workload, nil)), nil
		for _, c := range in.Certificates {
			secret, err := p.harness.pki.public(c)
			if err != nil {
				return err
			}
			secrets, ports = append(secrets, secret), append(ports, c.Port)
		}
		for _, public := range in.Ports {
			if public.Plain {
				ports = append(ports, public.Port)
			}
		}
	}
	if err := p.harness.push(p.id, r, secrets); err != nil {
		return fmt.Errorf("%s: %w\n%s", conf.Workload, err, p.process.Log())
	}
	for _, in := range conf.Inbound {
		ports = append(ports, in.Port)
	}
	for _, port := range ports {
		if err := p.listening(port); err != nil {
			return fmt.Errorf("%s: port %d: %w\n%s", conf.Workload, port, err, p.process.Log())
		}
	}
	return nil
}

// The listening method waits until Envoy responds to a TLS handshake. A rejected handshake counts as a
// response. The response proves that Envoy has applied all earlier configuration, because Envoy runs with a
// single worker that handles events in order.
func (p *Proxy) listening(port uint32) error {
	return await("a listener", func() (bool, error) {
		c, err := net.DialTimeout("tcp", p.at(port), mesh.Patience)
		if err != nil {
			return false, nil //nolint:nilerr // it is asked again
		}
		defer c.Close()
		if err := c.SetDeadline(time.Now().Add(mesh.Patience)); err != nil {
			return false, err
		}
		config := &tls.Config{InsecureSkipVerify: true} // other tests verify the server certificate
		if err := tls.Client(c, config).HandshakeContext(p.harness.t.Context()); errors.Is(err, os.ErrDeadlineExceeded) {
			return false, err
		}
		return true, nil
	})
}

func (p *Proxy) at(port uint32) string { return net.JoinHostPort(p.address, fmt.Sprint(port)) }

// The line type holds the access log fields that are needed to compare a proxy's decision with the
// evaluator's.
type line struct {
	RequestID, Peer, Path, Matched, Caller, Flags, Details string
}

// accessLog stores Envoy's access log entries, indexed by request ID and by peer address. The forget method
// clears it.
type accessLog struct {
	mu    sync.Mutex // guards the fields below
	rest  []byte     // the start of an incomplete line
	lines map[string]line
}

func newAccessLog() *accessLog { return &accessLog{lines: map[string]line{}} }

// Write receives Envoy's standard output.
func (l *accessLog) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.rest = append(l.rest, b...)
	for {
		text, after, whole := bytes.Cut(l.rest, []byte("\n"))
		if !whole {
			l.rest = bytes.Clone(l.rest)
			return len(b), nil
		}
		var e line
		if json.Unmarshal(text, &e) == nil {
			l.lines[e.RequestID], l.lines[e.Peer] = e, e
		}
		l.rest = after
	}
}

// find returns the entry for a request ID or peer address.
func (l *accessLog) find(key string) (line, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	e, ok := l.lines[key]
	return e, ok
}

// forget drops all entries.
func (l *accessLog) forget() {
	l.mu.Lock()
	defer l.mu.Unlock()
	clear(l.lines)
}
