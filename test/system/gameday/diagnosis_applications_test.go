//go:build system

package gameday

import (
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

// A server serves a listener in the background, and returns a function that ends its connections.
type server func(net.Listener) (stop func())

// faultyApp is an application that can be replaced by another program at the same address.
type faultyApp struct {
	w       *edgefleet.World
	address string
	stop    func()
	greets  atomic.Bool // the echo server sends a greeting
}

// lowPort returns a free address on 127.0.0.1 below the ephemeral ports, so that no client takes it while it is closed.
func lowPort(t *testing.T) string {
	for port := 20000 + os.Getpid()%10000; port < 32768; port++ {
		if l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)); err == nil {
			defer l.Close()
			return l.Addr().String()
		}
	}
	t.Fatal("no port is free")
	return ""
}

func newFaultyApp(w *edgefleet.World, address string) *faultyApp {
	a := &faultyApp{w: w, address: address, stop: func() {}}
	w.T.Cleanup(func() { a.stop() })
	return a
}

// become stops the running program, and starts another unless s is nil.
func (a *faultyApp) become(s server) {
	a.stop()
	if a.stop = func() {}; s == nil {
		return
	}
	l, err := net.Listen("tcp", a.address)
	a.w.Check(err)
	stop := s(l)
	a.stop = func() {
		l.Close()
		stop()
	}
}

func serveHTTP(h http.HandlerFunc) server {
	return func(l net.Listener) func() {
		s := &http.Server{Handler: h, ErrorLog: log.New(io.Discard, "", 0)}
		go s.Serve(l)
		return func() { s.Close() }
	}
}

func serveHTTPS(certificate tls.Certificate) server {
	return func(l net.Listener) func() {
		return serveHTTP(respond(200))(tls.NewListener(l, &tls.Config{Certificates: []tls.Certificate{certificate}}))
	}
}

func serveGRPC(l net.Listener) func() {
	s := grpc.NewServer()
	go s.Serve(l)
	return s.Stop
}

// frozen listens but never accepts, like a process that was stopped with a signal.
func frozen(net.Listener) func() { return func() {} }

const greeting = "220 ready\r\n"

func (a *faultyApp) echo(l net.Listener) func() {
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go func() {
				defer conn.Close()
				if a.greets.Load() {
					io.WriteString(conn, greeting)
				}
				io.Copy(conn, conn)
			}()
		}
	}()
	return func() {}
}

// respond returns a handler that responds with each of the statuses in turn.
func respond(statuses ...int) http.HandlerFunc {
	var n atomic.Int64
	return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(statuses[int(n.Add(1))%len(statuses)]) }
}

func hang(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }

func stall(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Length", "100")
	http.NewResponseController(w).Flush()
	hang(w, r)
}

func crash(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }
