//go:build system

package gameday

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/websocket"
)

// application implements every HTTP service.
type application struct {
	interrupted sync.Map // the errors of the downloads that have ended, by query
}

// An echo is an application's description of an ordinary request.
type echo struct{ Service, Authorization, Subject, Release string }

// serve runs the application for a service until the test ends, and returns its address.
func (a *application) serve(t *testing.T, service string) string {
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		json.NewEncoder(w).Encode(echo{service, r.Header.Get("Authorization"), r.Header.Get("X-Ztmesh-Subject"), r.Header.Get("X-Release")})
	})
	mux.Handle("/home/socket", websocket.Server{Handler: func(c *websocket.Conn) { io.Copy(c, c) }})
	mux.HandleFunc("/home/events", serveEvents)
	mux.HandleFunc("/home/download", a.serveDownload)
	server := httptest.NewServer(mux)
	t.Cleanup(func() {
		server.CloseClientConnections()
		server.Close()
	})
	return server.Listener.Addr().String()
}

func serveEvents(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "text/event-stream")
	for {
		if io.WriteString(w, "data: tick\n\n"); http.NewResponseController(w).Flush() != nil {
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// serveDownload sends a file that is too large to ever finish. It records why the transfer ended, because a slow client
// notices that only after it has read all buffered data.
func (a *application) serveDownload(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Length", fmt.Sprint(int64(1)<<40))
	for chunk := make([]byte, 64<<10); ; {
		if _, err := w.Write(chunk); err != nil {
			a.interrupted.Store(r.URL.RawQuery, err)
			return
		}
	}
}
