package oidcclient

import (
	"errors"
	"net/http"
	"net/url"
	"strings"
	"testing"
)

// checkError checks that an error has a class, and that outside input cannot make it long or split it into lines.
func checkError(t *testing.T, err error) {
	t.Helper()
	classified := errors.Is(err, ErrRejected) || errors.Is(err, ErrMisconfigured) || errors.Is(err, ErrUnavailable) || errors.Is(err, ErrInvalidToken)
	if text := err.Error(); !classified || len(text) > 1500 || strings.ContainsAny(text, "\r\n") {
		t.Errorf("unsuitable error %q", text)
	}
}

func FuzzMetadata(f *testing.F) {
	f.Add([]byte(document(googleIssuer, googleIssuer+"/token", `, "end_session_endpoint": "https://idp.example/out?a=b"`)))
	f.Add([]byte(`{"issuer": 1}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		m, err := offlineClient().parseMetadata(body)
		if err != nil {
			checkError(t, err)
			return
		}
		for _, endpoint := range []string{m.Authorization, m.Token, m.UserInfo, m.EndSession} {
			if endpoint == "" {
				continue
			}
			u, err := url.Parse(withQuery(endpoint, url.Values{"state": {"s"}}))
			if err != nil || u.Scheme != "https" || u.Query().Get("state") != "s" || m.Issuer != googleIssuer {
				t.Errorf("accepted the endpoint %q of the issuer %q: %v", endpoint, m.Issuer, err)
			}
		}
	})
}

func FuzzTokenResponse(f *testing.F) {
	f.Add(200, []byte(`{"access_token": "a", "id_token": "i", "refresh_token": "r", "expires_in": "3599"}`), true)
	f.Add(400, []byte(`{"error": "invalid_request", "error_description": "Refresh token expired."}`), true)
	f.Add(401, []byte(`{"error": "invalid_client"}`), false)
	f.Fuzz(func(t *testing.T, status int, body []byte, refresh bool) {
		login, err := offlineClient().parseTokens(response{status: status, body: body}, refresh)
		if err != nil {
			checkError(t, err)
		}
		if err == nil && status != http.StatusOK || errors.Is(err, ErrRejected) && status/100 != 4 {
			t.Errorf("got the error %v for status %d", err, status)
		}
		if strings.ContainsAny(login.AccessToken+login.RefreshToken+login.IDToken, "\x00\r\n") {
			t.Error("a token has a control character")
		}
	})
}

func FuzzUserInfo(f *testing.F) {
	f.Add(payload())
	f.Add([]byte(signed(payload())))
	f.Fuzz(func(t *testing.T, body []byte) {
		if claims, err := offlineClient().parseUserInfo(t.Context(), body, "anna"); err != nil {
			checkError(t, err)
		} else if claims["sub"] != "anna" {
			t.Errorf("accepted %v", claims)
		}
	})
}

// FuzzTokens uses its input both as a token and as the payload of a token.
func FuzzTokens(f *testing.F) {
	f.Add(payload(idClaims, claimSet{"amr": []string{"pwd"}, "acr": "1", "auth_time": epoch}))
	f.Add(payload(logoutClaims, claimSet{"sid": "s"}))
	f.Add([]byte(signed(payload(logoutClaims))))
	f.Fuzz(func(t *testing.T, input []byte) {
		c := offlineClient()
		for _, token := range []string{string(input), signed(input)} {
			identity, idErr := c.validateIDToken(t.Context(), token, "")
			if idErr != nil {
				checkError(t, idErr)
			} else if identity.Subject == "" || !strings.HasSuffix(token, ".good") {
				t.Errorf("accepted the ID token %q", token)
			}
			logout, err := c.ValidateLogoutToken(t.Context(), token)
			if err != nil {
				checkError(t, err)
			} else if idErr == nil || logout.Subject+logout.SessionID == "" || !logout.Expires.After(c.Now()) || !strings.HasSuffix(token, ".good") {
				t.Errorf("accepted the logout token %q", token)
			}
		}
	})
}
