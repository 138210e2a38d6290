package loadgen

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

const (
	// largeBody exceeds all buffers between a client and the application.
	largeBody = 64 << 20
	smallBody = 4 << 10

	stallPatience = time.Minute
)

// Staller is an application, and the clients that stall their transfers to it. Use it as the application's handler.
type Staller struct{ moved atomic.Int64 }

// ServeHTTP sends a large body for /download, never reads the body of /upload, and echoes other requests.
func (s *Staller) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch r.URL.Path {
	case "/download":
		w.Header().Set("Content-Length", strconv.Itoa(largeBody))
		_, _ = io.Copy(w, s.largeBody()) // the client decides when the download ends
	case "/upload":
		_ = http.NewResponseController(w).EnableFullDuplex() // HTTP/2 always is
		_ = http.NewResponseController(w).Flush()
		select { // a server does not notice that an HTTP/1.1 client has left until it reads
		case <-r.Context().Done():
		case <-time.After(stallPatience):
		}
	default:
		body, _ := io.ReadAll(r.Body) // Echo compares the result
		_, _ = w.Write(body)
	}
}

func (s *Staller) largeBody() io.Reader { return io.LimitReader(counted{&s.moved}, largeBody) }

// counted is an endless source that counts its bytes.
type counted struct{ n *atomic.Int64 }

func (c counted) Read(b []byte) (int, error) {
	c.n.Add(int64(len(b)))
	return len(b), nil
}

// Stalled is a group of transfers that make no progress. They are canceled when the test ends.
type Stalled struct {
	cancel    func()
	responses []*http.Response // nil for a request that failed
}

// Downloads starts n downloads at once, and reads none of them. It returns when no data moves anymore.
func (s *Staller) Downloads(t testing.TB, client *http.Client, origin string, n int) *Stalled {
	t.Helper()
	return s.stall(t, client, n, func(ctx context.Context) (*http.Request, error) {
		return http.NewRequestWithContext(ctx, http.MethodGet, origin+"/download", nil)
	})
}

// Uploads is like Downloads, but it is the application that does not read.
func (s *Staller) Uploads(t testing.TB, client *http.Client, origin string, n int) *Stalled {
	t.Helper()
	return s.stall(t, client, n, func(ctx context.Context) (*http.Request, error) {
		return http.NewRequestWithContext(ctx, http.MethodPost, origin+"/upload", s.largeBody())
	})
}

func (s *Staller) stall(t testing.TB, client *http.Client, n int, request func(context.Context) (*http.Request, error)) *Stalled {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	out := &Stalled{cancel: cancel, responses: make([]*http.Response, n)}
	timeout := time.AfterFunc(stallPatience, cancel)
	var started sync.WaitGroup
	for i := range n {
		req, err := request(ctx)
		if err != nil {
			t.Fatal(err)
		}
		started.Go(func() {
			out.responses[i], _ = client.Do(req) // canceling the context closes the body
		})
	}
	if started.Wait(); !timeout.Stop() {
		t.Fatalf("starting %d transfers: some got no response headers within %s", n, stallPatience)
	}
	last := int64(-1)
	poll.Wait(t, stallPatience, "the transfers to stall", poll.Paced(func() error {
		before := last
		if last = s.moved.Load(); last != before {
			return fmt.Errorf("%d more bytes have moved", last-before)
		}
		return nil
	}))
	return out
}

// Finish reads the first few downloads to their ends, and returns how many of them have failed. It fails the test if a
// download hangs.
func (s *Stalled) Finish(t testing.TB, downloads int) (failed int) {
	t.Helper()
	for i, r := range s.responses[:downloads] {
		timeout := time.AfterFunc(stallPatience, s.cancel)
		if r == nil || r.StatusCode != http.StatusOK {
			failed++
		} else if n, err := io.Copy(io.Discard, r.Body); err != nil || n != largeBody {
			failed++
		}
		if !timeout.Stop() {
			t.Fatalf("download %d neither ended nor failed within %s after it continued", i, stallPatience)
		}
	}
	return failed
}

// Echo sends a small request with a body to a Staller, and checks the response.
func Echo(ctx context.Context, client *http.Client, origin string) error {
	ctx, cancel := context.WithTimeout(ctx, stallPatience/2)
	defer cancel()
	body := strings.Repeat("x", smallBody)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, origin+"/echo", strings.NewReader(body))
	if err != nil {
		return err
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	if err != nil {
		return fmt.Errorf("read the response with status %d: %w", resp.StatusCode, err)
	}
	if resp.StatusCode != http.StatusOK || string(got) != body {
		return fmt.Errorf("got status %d and %.100q, want 200 and the request's body", resp.StatusCode, got)
	}
	return nil
}
