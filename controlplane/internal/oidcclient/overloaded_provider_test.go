package oidcclient

import (
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

func TestPause(t *testing.T) {
	f := newFixture(t, demoidp.Config{})
	login := f.login(Request{})
	f.idp.Fail(demoidp.Token, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Retry-After", "3600")
		w.WriteHeader(http.StatusTooManyRequests)
	})
	wantClass(t, f.Paused(), nil)
	_, err := f.Refresh(t.Context(), login.RefreshToken, login.Identity.Subject)
	wantClass(t, err, ErrUnavailable)
	f.idp.Heal()

	f.elapsed.Add(299)
	other := f.Client
	other.ID = "other"
	wantClass(t, other.Paused(), nil)
	if pause, ok := errors.AsType[*PauseError](f.Paused()); !ok || pause.Until.Sub(f.Now()) != time.Second {
		t.Errorf("after 299 seconds, the client got %v, want a pause of one more second", pause)
	}
	discoveries := f.idp.Requests(demoidp.Discovery)
	f.login(Request{})
	if f.settle(); f.idp.Requests(demoidp.Discovery) != discoveries {
		t.Error("the client fetched the discovery document during the pause, want it to use the cached one")
	}
	f.elapsed.Add(1)
	wantClass(t, f.Paused(), nil)
}
