package gatewayclient

import (
	"context"
	"errors"
	"io"
	"net"
	"time"
)

// drainTimeout is how long a local client has to close its connection after the service has closed the tunnel.
const drainTimeout = 10 * time.Second

// Pipe sends in to the service and writes the service's data to out. The end of in half-closes the tunnel. Pipe returns
// nil when the service closes the tunnel, and an error if the tunnel is interrupted. It closes the tunnel, but a read
// from in may still be pending. While it runs, it extends the tunnel with each newer token, and warns before the tunnel ends.
func (t *Tunnel) Pipe(ctx context.Context, in io.Reader, out io.Writer) error {
	defer t.Close()
	open, closed := context.WithCancel(ctx)
	defer closed()
	go t.keep(open)
	defer context.AfterFunc(ctx, func() { _ = t.Close() })()
	failed := make(chan error, 1)
	go func() {
		// The service's last data can still be read after a write has failed, so only a failed read aborts the tunnel.
		if _, err := io.Copy(ignoreFailure{t}, in); err != nil {
			failed <- err
			_ = t.Close()
		} else {
			_ = t.CloseWrite()
		}
	}()
	_, err := io.Copy(out, t.Conn)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if err != nil && len(failed) > 0 {
		return <-failed
	}
	return err
}

// ignoreFailure discards the data that its writer rejects.
type ignoreFailure struct{ w io.Writer }

func (i ignoreFailure) Write(p []byte) (int, error) {
	_, _ = i.w.Write(p)
	return len(p), nil
}

// Forward connects a local client to the service, and closes both connections afterward. If the tunnel is interrupted,
// Forward resets the client's connection, so that the client cannot mistake a partial response for a complete one. It
// calls report before the reset, because ztctl may exit as soon as the client does. A failure of the client's connection
// is not reported.
func (t *Tunnel) Forward(ctx context.Context, local *net.TCPConn, report func(error)) {
	defer local.Close()
	client := &watchedConn{conn: local, ended: make(chan struct{})}
	err := t.Pipe(ctx, client, client)
	if err == nil {
		// Closing a socket that has unread data would reset it, and the client could lose the service's last data.
		_ = local.CloseWrite()
		select {
		case <-client.ended:
		case <-ctx.Done():
		case <-time.After(drainTimeout):
		}
		return
	}
	_ = local.SetLinger(0)
	if _, own := errors.AsType[clientError](err); !own {
		report(err)
	}
}

// watchedConn marks the errors of a local client's connection, and signals the end of its data.
type watchedConn struct {
	conn  net.Conn
	ended chan struct{}
}

type clientError struct{ error }

func (c *watchedConn) Read(p []byte) (int, error) {
	n, err := c.conn.Read(p)
	if err != nil {
		close(c.ended) // io.Copy does not read again after an error
	}
	if err != nil && !errors.Is(err, io.EOF) {
		err = clientError{err}
	}
	return n, err
}

func (c *watchedConn) Write(p []byte) (int, error) {
	n, err := c.conn.Write(p)
	if err != nil {
		err = clientError{err}
	}
	return n, err
}
