// Package retryafter reads the Retry-After header of HTTP responses (RFC 9110, section 10.2.3).
package retryafter

import (
	"errors"
	"net/http"
	"strconv"
	"time"
)

// MaxPause limits the pause that a token endpoint or an identity provider can impose, so that one faulty response
// cannot stop a client for long.
const MaxPause = 5 * time.Minute

// Delay returns the delay in a Retry-After header, between zero and the limit, and reports whether the header is valid.
// A date is relative to the response's own Date, if it has one, because the clocks of the two hosts may differ.
func Delay(h http.Header, now time.Time, limit time.Duration) (time.Duration, bool) {
	text := h.Get("Retry-After")
	if seconds, err := strconv.ParseUint(text, 10, 64); err == nil || errors.Is(err, strconv.ErrRange) {
		return time.Duration(min(seconds, uint64(limit/time.Second))) * time.Second, true
	}
	at, err := http.ParseTime(text)
	if err != nil {
		return 0, false
	}
	if sent, err := http.ParseTime(h.Get("Date")); err == nil {
		now = sent
	}
	return max(0, min(at.Sub(now), limit)), true
}

// Overloaded reports whether a response has status 429 or 503, with which a server asks its clients to slow down.
func Overloaded(resp *http.Response) bool {
	return resp.StatusCode == http.StatusTooManyRequests || resp.StatusCode == http.StatusServiceUnavailable
}

// Pause returns the pause that an overloaded server asks for, up to MaxPause. It returns zero for any other response.
func Pause(resp *http.Response, now time.Time) time.Duration {
	if !Overloaded(resp) {
		return 0
	}
	delay, _ := Delay(resp.Header, now, MaxPause)
	return delay
}
