package openid

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/retryafter"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// maxRepeats limits how often one request is repeated.
const maxRepeats = 5

// patientTransport repeats a request after the pause that an overloaded provider asks for. Such a provider has not
// consumed the code in the request. The pauses of one request add up to at most retryafter.MaxPause.
type patientTransport struct {
	client *http.Client // applies its timeout to each attempt
	tell   func(text string)
}

// patientClient returns an HTTP client that honors Retry-After, and tells the user about each pause.
func patientClient(next http.RoundTripper, tell func(text string)) *http.Client {
	return &http.Client{Transport: patientTransport{tell: tell, client: &http.Client{
		Transport: next, Timeout: timeout, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}}
}

// RoundTrip implements http.RoundTripper.
func (t patientTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	left := retryafter.MaxPause
	for repeats := 0; ; repeats++ {
		resp, err := t.client.Do(req)
		if failed, ok := errors.AsType[*url.Error](err); ok {
			return nil, failed.Err // the outer client adds the method and the URL again
		} else if err != nil {
			return nil, err
		}
		pause := retryafter.Pause(resp, time.Now())
		if left -= pause; pause == 0 || left < 0 || repeats == maxRepeats {
			return resp, nil
		}
		resp.Body.Close()
		t.tell(fmt.Sprintf("the provider responded with status %d and asked for a pause; trying again in %s", resp.StatusCode, pause.Round(time.Second)))
		if err := wait.Sleep(req.Context(), pause); err != nil {
			return nil, err
		}
		if req = req.Clone(req.Context()); req.GetBody != nil {
			if req.Body, err = req.GetBody(); err != nil {
				return nil, err
			}
		}
	}
}
