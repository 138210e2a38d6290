package logins

import (
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestSecretGuard(t *testing.T) {
	guard := secretGuard{hosts: []string{"added.example", "login.example"}, unbound: []string{"added.example"}}
	for host, want := range map[string]bool{"login.example": true, "added.example": false, "other.example": false} {
		if err := guard.check(httptest.NewRequest(http.MethodPost, "https://"+host+"/token", nil)); (err == nil) != want {
			t.Errorf("%s: got %v, want the secret to be sent: %t", host, err, want)
		}
	}
}
