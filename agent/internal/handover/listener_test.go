package handover_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/handover"
)

// lateListener returns one connection, and only once it is closed. A real listener can do the same, because the kernel
// may hand over a connection just before Close.
type lateListener struct {
	net.Listener
	conn   net.Conn
	closed chan struct{}
}

func (l *lateListener) Accept() (net.Conn, error) {
	<-l.closed
	conn := l.conn
	if l.conn = nil; conn == nil {
		return nil, net.ErrClosed
	}
	return conn, nil
}

func (l *lateListener) Close() error {
	close(l.closed)
	return nil
}

func TestDrain(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(client net.Conn) error{
		"the request is served": func(client net.Conn) error {
			fmt.Fprint(client, "GET / HTTP/1.1\r\nHost: agent\r\n\r\n")
			resp, err := http.ReadResponse(bufio.NewReader(client), nil)
			if err != nil {
				return err
			}
			return resp.Body.Close()
		},
		"the client leaves": net.Conn.Close,
		"the grace period ends": func(client net.Conn) error {
			_, err := io.ReadAll(client) // returns once the connection is closed
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				client, accepted := net.Pipe()
				defer client.Close()
				l := handover.NewListener(&lateListener{conn: accepted, closed: make(chan struct{})})
				server := &http.Server{Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})}
				served, drained := make(chan error, 1), make(chan struct{}, 1)
				go func() { served <- server.Serve(l) }()
				synctest.Wait()

				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				go func() {
					l.Drain(ctx)
					drained <- struct{}{}
				}()
				if synctest.Wait(); len(drained) > 0 {
					t.Error("Drain has not waited for the accepted connection")
				}
				if err := end(client); err != nil {
					t.Error(err)
				}
				if synctest.Wait(); len(drained) == 0 {
					t.Error("Drain is still waiting")
				}
				server.Close()
				if err := <-served; !errors.Is(err, http.ErrServerClosed) {
					t.Errorf("Serve returned %v", err)
				}
			})
		})
	}
}
