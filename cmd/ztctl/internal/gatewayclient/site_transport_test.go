package gatewayclient

import (
	"context"
	"io"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/test/bufconn"
)

// A lateConn delivers no data between two times.
type lateConn struct {
	net.Conn
	from, until time.Time
}

func (c lateConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if time.Now().After(c.from) {
		time.Sleep(time.Until(c.until))
	}
	return n, err
}

// TestSilentConnection checks that a stream outlasts a silent connection, which new requests avoid.
func TestSilentConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start, dials := time.Now(), 0
		resumed := start.Add(2 * time.Minute) // 90 seconds after the first ping
		protocols, listener := new(http.Protocols), bufconn.Listen(1<<16)
		protocols.SetUnencryptedHTTP2(true)
		server := &http.Server{Protocols: protocols, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if w.(http.Flusher).Flush(); r.URL.Path == "/stream" {
				time.Sleep(time.Until(resumed) + time.Second)
			}
		})}
		go func() { _ = server.Serve(listener) }() // until it is closed
		defer server.Close()
		template := &http.Transport{Protocols: protocols, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			conn, err := listener.DialContext(ctx)
			if dials++; dials == 1 {
				conn = lateConn{conn, start, resumed}
			}
			return conn, err
		}}
		client := &http.Client{Transport: &siteTransport{template: template}}
		get := func(path string) io.ReadCloser {
			resp, err := client.Get("http://site.example" + path)
			if err != nil {
				t.Fatal(err)
			}
			return resp.Body
		}
		stream := get("/stream")
		defer stream.Close()
		if get("/").Close(); dials != 1 {
			t.Errorf("two requests opened %d connections, want 1", dials)
		}
		time.Sleep(45 * time.Second)
		if get("/").Close(); time.Since(start) > 45*time.Second {
			t.Errorf("a new request waited for the silent connection until %v", time.Since(start))
		}
		if _, err := io.ReadAll(stream); err != nil {
			t.Errorf("the stream ended after %v: %v", time.Since(start), err)
		}
	})
}
