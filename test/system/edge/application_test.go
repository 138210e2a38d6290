//go:build components

package edge_test

import (
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/websocket"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
)

// application greets the user on every page. It also has WebSockets below /socket/ and event streams below /events/.
type application struct {
	address string
	headers sync.Map // the header of the last request, by method and path
	events  sync.Map // the io.Reader for each event stream, by path
}

func greeting(subject string) string { return "Hello, " + subject + "." }

func startApplication(t *testing.T) *application {
	a := &application{}
	server := httptest.NewServer(a)
	t.Cleanup(func() { server.CloseClientConnections(); server.Close() })
	a.address = server.Listener.Addr().String()
	return a
}

func (a *application) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	a.headers.Store(r.Method+" "+r.URL.Path, r.Header.Clone())
	if strings.HasPrefix(r.URL.Path, "/socket/") {
		websocket.Server{Handler: func(c *websocket.Conn) { io.Copy(c, c) }}.ServeHTTP(w, r) // accepts every origin
		return
	}
	if events, ok := a.events.Load(r.URL.Path); ok {
		w.Header().Set("Content-Type", "text/event-stream")
		for line := make([]byte, 64); http.NewResponseController(w).Flush() == nil; {
			n, err := events.(io.Reader).Read(line)
			if err != nil {
				break
			}
			fmt.Fprintf(w, "data: %s", line[:n])
		}
		return
	}
	w.Header().Set("Content-Type", "text/html")
	w.Header().Set("Cache-Control", "no-store")
	fmt.Fprintf(w, `<!doctype html><title>Wiki</title><link rel="icon" href="data:,"><p id="app">%s</p>`, greeting(r.Header.Get(logintoken.SubjectHeader)))
}

// received returns the header of a request such as "GET /path", or nil if the application has not received it.
func (a *application) received(request string) http.Header {
	value, _ := a.headers.Load(request)
	header, _ := value.(http.Header)
	return header
}

// socketHeaders are the headers of a WebSocket handshake, as pairs of names and values.
var socketHeaders = []string{"Connection", "Upgrade", "Upgrade", "websocket", "Sec-WebSocket-Version", "13", "Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="}

// openStream sends a request with a login, and checks the status of the response.
func (w world) openStream(n *browser.Network, l login, path string, status int, headers ...string) io.ReadCloser {
	w.t.Helper()
	req, err := http.NewRequestWithContext(w.t.Context(), http.MethodGet, l.origin+path, nil)
	w.Check(err)
	req.Header = http.Header{"Cookie": {l.cookie}, "Origin": {l.origin}}
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	resp, err := n.Client().Transport.RoundTrip(req) // the client's timeout would end the stream
	w.Check(err)
	w.t.Cleanup(func() { resp.Body.Close() })
	if resp.StatusCode != status {
		w.t.Fatalf("%s: got status %d and %v", req.URL, resp.StatusCode, resp.Header)
	}
	return resp.Body
}

// frameWriter sends each write as a short WebSocket frame. The mask is zero, which leaves the payload unchanged.
type frameWriter struct{ io.Writer }

func (f frameWriter) Write(b []byte) (int, error) {
	_, err := f.Writer.Write(append([]byte{0x81, 0x80 | byte(len(b)), 0, 0, 0, 0}, b...))
	return len(b), err
}

// openWebStreams opens a WebSocket and an event stream at each of the given gateway instances.
func (w world) openWebStreams(l login, instances ...*browser.Network) (streams []*stream.Echo) {
	w.t.Helper()
	for i, n := range instances {
		conn := w.openStream(n, l, "/socket/echo", http.StatusSwitchingProtocols, socketHeaders...)
		socket := stream.New(fmt.Sprint("WebSocket ", i+1), frameWriter{conn.(io.Writer)})
		go socket.Receive(conn)

		path := "/events/" + rand.Text()
		source, out := io.Pipe()
		w.t.Cleanup(func() { out.Close() })
		w.app.events.Store(path, source)
		events := stream.New(fmt.Sprint("event stream ", i+1), out)
		go events.Receive(w.openStream(n, l, path, http.StatusOK, "Accept", "text/event-stream"))
		streams = append(streams, socket, events)
	}
	stream.WantOpen(w.t, streams...)
	return streams
}
