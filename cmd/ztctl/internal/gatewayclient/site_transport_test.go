package gatewayclient

import (
	"context"
	"io"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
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
		template := &http.Transport{Protocols: new(http.Protocols), DialContext: func(context.Context, string, string) (net.Conn, error) {
			client, server := net.Pipe()
			t.Cleanup(func() { server.Close() })
			go new(http2.Server).ServeConn(server, &http2.ServeConnOpts{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if w.(http.Flusher).Flush(); r.URL.Path == "/stream" {
					time.Sleep(time.Until(resumed) + time.Second)
				}
			})})
			if dials++; dials == 1 {
				return lateConn{client, start, resumed}, nil
			}
			return client, nil
		}}
		template.Protocols.SetUnencryptedHTTP2(true)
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
