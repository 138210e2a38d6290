package acme

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"strings"
	"time"

	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/internal/net/retryafter"
)

// maxRetryAfter limits the delay that a CA can impose. It is the longest window of Let's Encrypt's rate limits.
const maxRetryAfter = 7 * 24 * time.Hour

// transport carries the requests of one order or one query. It is not safe for concurrent use.
//
// A gateway's owner chooses the CA, and the CA names all further URLs, so every request and response is untrusted.
type transport struct {
	client *http.Client // enforces the mesh's address restrictions
	pace   *rate.Limiter
	now    func() time.Time

	directory *directory // served from memory; may be nil
	retryAt   time.Time  // set once the CA has rejected a request and named a time for the next one
}

// RoundTrip implements http.RoundTripper.
func (t *transport) RoundTrip(req *http.Request) (*http.Response, error) {
	switch {
	case t.directory != nil && req.URL.String() == t.directory.alias:
		header := http.Header{"Content-Type": {"application/json"}}
		return &http.Response{StatusCode: http.StatusOK, Header: header, Body: io.NopCloser(bytes.NewReader(t.directory.encoded))}, nil
	case req.URL.Scheme != "https":
		return nil, errors.New("the CA named a URL that does not use https")
	case t.now().Before(t.retryAt): // package acmez repeats some requests at once
		return nil, errors.New("the CA is overloaded or unavailable")
	}
	if err := t.pace.Wait(req.Context()); err != nil {
		return nil, err
	}
	resp, err := t.client.Do(req)
	if err != nil {
		return nil, errors.Unwrap(err) // the outer client adds the method and the URL again
	}
	resp.Header.Del("Link") // package acmez would follow the links of a certificate without a limit
	if retryafter.Overloaded(resp) {
		t.retryAt = retryAfter(resp, t.now())
	}
	if resp.StatusCode >= 300 && !strings.HasPrefix(resp.Header.Get("Content-Type"), "application/problem+json") {
		// The body would appear in the error, which would let the gateway's owner read the pages of other servers.
		resp.Body.Close()
		resp.Body = io.NopCloser(strings.NewReader(http.StatusText(resp.StatusCode)))
	}
	return resp, nil
}

// retryAfter returns the time in a response's Retry-After header, or the zero time.
func retryAfter(resp *http.Response, now time.Time) time.Time {
	if delay, ok := retryafter.Delay(resp.Header, now, maxRetryAfter); ok {
		return now.Add(delay)
	}
	return time.Time{}
}
