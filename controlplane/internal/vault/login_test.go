package vault

import (
	"net/http"
	"sync"
	"testing"
	"time"
)

// poll reads a secret every 30 seconds for the given time.
func poll(t *testing.T, c *Client, d time.Duration) {
	t.Helper()
	for range d / (30 * time.Second) {
		time.Sleep(30 * time.Second)
		mustRead(t, c)
	}
}

func TestLoginTokenLifetime(t *testing.T) {
	withFake(t, func(t *testing.T, v *fakeVault, c *Client) {
		v.limit = 4 * time.Hour
		poll(t, c, 3*time.Hour)
		v.expect(t, "login", 1)
		v.expect(t, "renew-self", 5)
		poll(t, c, 2*time.Hour)
		v.expect(t, "login", 2)
		v.expect(t, "pay", 600) // no request had an expired token
	})
}

func TestLoginAfterRevocation(t *testing.T) {
	withFake(t, func(t *testing.T, v *fakeVault, c *Client) {
		mustRead(t, c)
		for logins := 2; logins < 5; logins++ {
			time.Sleep(minTokenAge)
			clear(v.tokens)
			v.secretID += "x"
			writeFile(t, c.login.method.secretIDFile, v.secretID)
			var readers sync.WaitGroup
			for range 8 {
				readers.Go(func() { mustRead(t, c) })
			}
			readers.Wait()
			v.expect(t, "login", logins)
		}
		time.Sleep(minTokenAge)
		clear(v.tokens)
		if _, err := c.RenewToken(t.Context()); err != nil || len(v.tokens) != 1 {
			t.Errorf("checking a revoked token: got %v and %d tokens, want a new token", err, len(v.tokens))
		}
	})
}

func TestDeniedPathCausesNoLogins(t *testing.T) {
	for noDefault, want := range map[bool]int{false: 1, true: 4} {
		withFake(t, func(t *testing.T, v *fakeVault, c *Client) {
			v.noDefault = noDefault
			for range 1000 {
				mustFail(t, c, "secret/denied", "the manual")
				mustRead(t, c)
				time.Sleep(time.Second)
			}
			v.expect(t, "login", want)
		})
	}
}

func TestRejectedSecretID(t *testing.T) {
	withFake(t, func(t *testing.T, v *fakeVault, c *Client) {
		v.secretID = "CANARY-2"
		for range 60 {
			mustFail(t, c, "secret/pay", "invalid secret id [redacted]")
			time.Sleep(time.Minute)
		}
		v.expect(t, "login", 4)
		writeFile(t, c.login.method.secretIDFile, "")
		mustFail(t, c, "secret/pay", "must contain the secret ID")
		writeFile(t, c.login.method.secretIDFile, v.secretID)
		mustRead(t, c)
	})
}

func TestFailedLoginKeepsToken(t *testing.T) {
	withFake(t, func(t *testing.T, v *fakeVault, c *Client) {
		v.limit = v.ttl
		mustRead(t, c)
		v.secretID = "CANARY-2"
		poll(t, c, v.ttl-time.Minute)
		time.Sleep(time.Hour)
		v.status = http.StatusNotFound // must not be mistaken for a deleted secret
		mustFail(t, c, "secret/pay", "log in to Vault")
	})
}
