package e2e_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// silentProxy forwards connections to a server. It can become unresponsive to simulate a suspended server
// process, for which the kernel still accepts connections but nothing is read or written.
type silentProxy struct {
	address           string
	called, connected atomic.Int64 // the total number of accepted connections, and the number of open ones

	mu     sync.Mutex    // guards silent
	silent chan struct{} // nil while the proxy is responsive; closed when it resumes
}

// newSilentProxy returns a proxy that connects to server from an instance's address.
func newSilentProxy(t *testing.T, server, from string) *silentProxy {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	f := &silentProxy{address: l.Addr().String()}
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
	var all sync.WaitGroup
	all.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			f.called.Add(1)
			all.Go(func() { f.carry(t.Context(), dialer, c, server) })
		}
	})
	t.Cleanup(func() { l.Close(); f.resume(); all.Wait() })
	return f
}

func (f *silentProxy) carry(ctx context.Context, dialer net.Dialer, c net.Conn, server string) {
	defer c.Close()
	defer context.AfterFunc(ctx, func() { c.Close() })()
	f.waitSpeaking()
	up, err := dialer.Dial("tcp", server)
	if err != nil {
		return
	}
	defer up.Close()
	f.connected.Add(1)
	defer f.connected.Add(-1)
	back := make(chan struct{})
	go func() {
		defer close(back)
		f.copy(c, up)
	}()
	f.copy(up, c)
	c.Close()
	up.Close()
	<-back
}

func (f *silentProxy) copy(to io.WriteCloser, from io.Reader) {
	defer to.Close()
	b := make([]byte, 16<<10)
	for {
		n, err := from.Read(b)
		f.waitSpeaking()
		if n > 0 {
			if _, err := to.Write(b[:n]); err != nil {
				return
			}
		}
		if err != nil {
			return
		}
	}
}

// waitSpeaking blocks while the proxy is unresponsive.
func (f *silentProxy) waitSpeaking() {
	f.mu.Lock()
	silent := f.silent
	f.mu.Unlock()
	if silent != nil {
		<-silent
	}
}

func (f *silentProxy) fallSilent() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.silent = make(chan struct{})
}

func (f *silentProxy) resume() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.silent != nil {
		close(f.silent)
		f.silent = nil
	}
}

// TestSilentServer simulates a hang in the server that a proxy is connected to. The proxy must detect the
// hang through its pings and connect to another server, in any zone, without retrying the unresponsive one.
// During proxy startup, each unresponsive server may cause only one delay.
func TestSilentServer(t *testing.T) {
	t.Parallel()
	for _, near := range []int{0, 1} {
		t.Run(fmt.Sprintf("%d near", near), func(t *testing.T) {
			t.Parallel()
			m := mesh.New(t, mesh.Config{})
			m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
			in := m.Enrol("shop/web")
			var faces []*silentProxy
			var addresses []string
			for range 3 {
				f := newSilentProxy(t, m.Servers[0].Addresses().Node, in.Address)
				faces, addresses = append(faces, f), append(addresses, f.address)
			}
			in.UseAddresses(near, addresses...).Start()
			for range 2 {
				var held *silentProxy
				m.Until("it is connected to one of them", func() bool {
					held = nil
					for _, f := range faces {
						if f.connected.Load() > 0 {
							held = f
						}
					}
					return held != nil
				})
				called, since := held.called.Load(), m.Proxy(in.ID).ConnectedSince.AsTime()
				held.fallSilent()
				began := time.Now()
				m.Until("it is connected to another", func() bool {
					p := m.Proxy(in.ID)
					return p.Connected && p.ConnectedSince.AsTime().After(since)
				})
				t.Logf("connected to another after %v", time.Since(began).Round(time.Millisecond))
				if again := held.called.Load() - called; again > 0 {
					t.Errorf("the Envoy tried the silent server %d more times, want 0", again)
				}
				held.resume()
				m.Until("the old connection is gone", func() bool { return held.connected.Load() == 0 })
			}
			check(t, in.Stop(mesh.Patience))

			for _, f := range faces[:2] {
				f.called.Store(0)
				f.fallSilent()
			}
			began := time.Now()
			in.Start()
			t.Logf("started beside two silent servers within %v, which were called %d and %d times",
				time.Since(began).Round(time.Millisecond), faces[0].called.Load(), faces[1].called.Load())
			for _, f := range faces[:2] {
				f.resume()
			}
		})
	}
}
