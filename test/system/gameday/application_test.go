//go:build system

package gameday

import (
	"encoding/json"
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
	attempted   sync.Map // the queries of the requests for /home/flaky
}

// An echo is an application's description of an ordinary request.
type echo struct{ Port, Authorization, Subject, Release, Path string }

// serve runs the application for a port until the test ends, and returns its address.
func (a *application) serve(t *testing.T, port string) string {
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Query().Get("long") {
		case "lines":
			drip(w, "Content-Type", "application/x-ndjson", "{}\n")
			return
		case "events":
			drip(w, "Content-Type", "text/event-stream", "data: tick\n\n")
			return
		case "download":
			drip(w, "Content-Length", endless, "data")
			return
		}
		json.NewEncoder(w).Encode(echo{port, r.Header.Get("Authorization"), r.Header.Get("X-Ztmesh-Subject"), r.Header.Get("X-Release"), r.URL.Path})
	})
	mux.Handle("/home/socket", websocket.Server{Handler: func(c *websocket.Conn) { io.Copy(c, c) }})
	mux.HandleFunc("/home/events", func(w http.ResponseWriter, _ *http.Request) {
		drip(w, "Content-Type", "text/event-stream", "data: tick\n\n")
	})
	mux.HandleFunc("/home/download", a.serveDownload)
	mux.HandleFunc("/home/stuck", func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
	mux.HandleFunc("/home/flaky", func(w http.ResponseWriter, r *http.Request) {
		if _, repeated := a.attempted.LoadOrStore(r.URL.RawQuery, true); !repeated {
			w.WriteHeader(http.StatusInternalServerError)
		}
	})
	server := httptest.NewServer(mux)
	t.Cleanup(func() {
		server.CloseClientConnections()
		server.Close()
	})
	return server.Listener.Addr().String()
}

// endless is the length of a download that never finishes.
const endless = "1099511627776"

// drip sets a header, and then repeats a text until the response is terminated.
func drip(w http.ResponseWriter, header, value, text string) {
	w.Header().Set(header, value)
	for {
		if io.WriteString(w, text); http.NewResponseController(w).Flush() != nil {
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// serveDownload sends a file that is too large to ever finish. It records why the transfer ended, because a slow client
// notices that only after it has read all buffered data.
func (a *application) serveDownload(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Length", endless)
	for chunk := make([]byte, 64<<10); ; {
		if _, err := w.Write(chunk); err != nil {
			a.interrupted.Store(r.URL.RawQuery, err)
			return
		}
	}
}
