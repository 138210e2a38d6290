package oidcclient

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

func TestDiscoveryCache(t *testing.T) {
	f, ctx := newFixture(t, demoidp.Config{}), t.Context()
	step := func(seconds int64, want error, fetches int) {
		t.Helper()
		f.elapsed.Add(seconds)
		errs := make([]error, 5)
		var callers sync.WaitGroup
		for i := range errs {
			callers.Go(func() { _, errs[i] = f.Metadata(ctx) })
		}
		callers.Wait()
		f.settle()
		for _, err := range errs {
			wantClass(t, err, want)
		}
		if got := f.idp.Requests(demoidp.Discovery); got != fetches {
			t.Fatalf("got %d fetches, want %d", got, fetches)
		}
	}
	f.idp.Fail(demoidp.Discovery, demoidp.Garbage)
	step(0, ErrUnavailable, 1)
	f.idp.Fail(demoidp.Discovery, http.NotFound)
	step(1, ErrMisconfigured, 2)
	f.idp.Heal()
	step(0, ErrMisconfigured, 2)
	step(1, nil, 3)
	step(599, nil, 3)
	f.idp.Fail(demoidp.Discovery, demoidp.Outage)
	step(1, nil, 4)
	token := f.login(Request{}).RefreshToken

	// The token endpoint moves, and moves back. A failed request makes the client look for it before the cache expires.
	f.idp.Fail(demoidp.Discovery, respond(200, document(f.Issuer, f.Issuer+"/moved", "")))
	step(1, nil, 5)
	_, err := f.Refresh(ctx, token, "anna")
	wantClass(t, err, ErrUnavailable)
	f.idp.Heal()
	step(1, nil, 6)
	must(f.Refresh(ctx, token, "anna"))

	// A caller does not wait for a refresh of the document.
	release := make(chan struct{})
	f.idp.Fail(demoidp.Discovery, func(http.ResponseWriter, *http.Request) { <-release })
	f.elapsed.Add(600)
	must(f.Metadata(ctx))
	close(release)
	f.settle()
}

func TestInvalidMetadata(t *testing.T) {
	const issuer = "https://idp.example"
	for body, want := range map[string]error{
		document(issuer, issuer, ""):                                        nil,
		document(issuer+"/", issuer, ""):                                    ErrMisconfigured,
		document(issuer+"/{tenantid}/v2.0", issuer, ""):                     ErrMisconfigured,
		document(issuer, "http://idp.example", ""):                          ErrMisconfigured,
		document(issuer, "/token", ""):                                      ErrMisconfigured,
		document(issuer, "https://u:s3cret@idp.example", ""):                ErrMisconfigured,
		document(issuer, issuer, `, "end_session_endpoint": "javascript:"`): ErrMisconfigured,
		document(issuer, "", ""):                                            ErrUnavailable,
	} {
		_, err := Client{Issuer: issuer}.parseMetadata([]byte(body))
		wantClass(t, err, want)
	}
	must(Client{Issuer: issuer, AllowHTTP: true}.parseMetadata([]byte(document(issuer, "http://idp.example", ""))))
	_, err := Client{Issuer: "http://idp.example", Cache: new(Cache), Now: time.Now}.Metadata(t.Context())
	wantClass(t, err, ErrMisconfigured)
}
