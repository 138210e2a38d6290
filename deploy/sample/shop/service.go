package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
)

const (
	ordersURL      = "http://orders"
	catalogAddress = "catalog:9090"
	natsURL        = "nats://nats:4222"
	orderSubject   = "orders.created"

	// requestTimeout is long enough for a request to wait until PostgreSQL has restarted.
	requestTimeout = 2 * time.Minute
)

var client = &http.Client{Transport: &http.Transport{IdleConnTimeout: reconnectAfter}}

// serveHTTP serves on port 8080 until stopping is done, and then shuts down gracefully.
func serveHTTP(stopping context.Context, mux *http.ServeMux) error {
	mux.HandleFunc("GET /healthz", func(http.ResponseWriter, *http.Request) {})
	var requests traffic
	server := &http.Server{Addr: ":8080", ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/healthz" {
			requests.record()
		}
		if stopping.Err() != nil {
			w.Header().Set("Connection", "close")
		}
		mux.ServeHTTP(w, r)
	})}
	failed := make(chan error, 1)
	go func() { failed <- server.ListenAndServe() }()
	select {
	case err := <-failed:
		return err
	case <-stopping.Done():
		requests.drain()
		return server.Shutdown(context.Background())
	}
}

// respond returns a handler that sends the result of a function as text.
func respond(f func(context.Context, *http.Request) (string, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
		defer cancel()
		out, err := f(ctx, r)
		if err != nil {
			log.Printf("%s %q: %v", r.Method, r.URL.Path, err)
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "text/plain")
		fmt.Fprintln(w, out)
	}
}

// fetch sends a request and returns the body of a successful response. It does not retry.
func fetch(ctx context.Context, method, url string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, nil)
	if err != nil {
		return "", err
	}
	resp, err := client.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	text := strings.Join(strings.Fields(string(body)), " ")
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s: %s", resp.Status, text)
	}
	return text, err
}

// connectNATS returns a client that reconnects whenever its connection is lost.
func connectNATS() (*nats.Conn, error) {
	return nats.Connect(natsURL, nats.RetryOnFailedConnect(true), nats.MaxReconnects(-1), nats.ReconnectWait(250*time.Millisecond))
}

// retry calls f until f succeeds or ctx is done. PostgreSQL and NATS have one replica each, so their clients must
// wait during a restart.
func retry(ctx context.Context, f func(context.Context) error) error {
	for {
		attempt, cancel := context.WithTimeout(ctx, 5*time.Second)
		err := f(attempt)
		cancel()
		if err == nil || !pause(ctx, 250*time.Millisecond) {
			return err
		}
		log.Printf("retrying after: %v", err)
	}
}

// pause waits for a duration and reports whether ctx is still active.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
