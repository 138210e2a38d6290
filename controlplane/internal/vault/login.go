package vault

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// The values of the query parameter auth, which are also the default paths of the auth methods.
const (
	authAppRole    = "approle"
	authKubernetes = "kubernetes"
)

const defaultJWTFile = "/var/run/secrets/kubernetes.io/serviceaccount/token"

// The shortest time for which a token is kept although Vault denies requests with it. The longer time applies if the
// client cannot find out whether the token or the policy is the cause.
const (
	minTokenAge         = time.Second
	minDoubtfulTokenAge = 5 * time.Minute
)

// The delays after failed logins with the same credentials. By default, five rejections of a secret ID lock the role,
// and therefore the other servers. Vault resets that count after 15 minutes without a rejection.
var (
	loginRetries    = wait.Backoff{First: time.Second, Max: 30 * time.Second, Jitter: 0.1}
	secretIDRetries = wait.Backoff{First: 16 * time.Minute, Max: 16 * time.Minute}
)

// authMethod has the query parameters that configure a login.
type authMethod struct {
	kind, path               string
	role, jwtFile            string // for Kubernetes
	roleIDFile, secretIDFile string // for AppRole
}

// credentials returns the body of a login request. It rereads the files, because their content is rotated.
func (m authMethod) credentials() (map[string]string, error) {
	body := map[string]string{}
	read := func(field, what, file string, readFile func(string) ([]byte, error)) error {
		b, err := readFile(file)
		if err != nil {
			return fmt.Errorf("read the %s: %w", what, err)
		}
		if body[field] = strings.TrimSpace(string(b)); body[field] == "" {
			return fmt.Errorf("the file %s is empty, but must contain the %s", file, what)
		}
		return nil
	}
	if m.kind == authKubernetes {
		body["role"] = m.role
		return body, read("jwt", "service account token", m.jwtFile, os.ReadFile) // the kubelet's default mode is 0644
	}
	return body, cmp.Or(read("role_id", "role ID", m.roleIDFile, os.ReadFile), read("secret_id", "secret ID", m.secretIDFile, privatefile.ReadFromGroup))
}

// lease describes a token that a login or a renewal returned.
type lease struct {
	Token     string `json:"client_token"`
	Seconds   int64  `json:"lease_duration"` // 0 if the token never expires
	Renewable bool

	began       time.Time // when the token was issued or last renewed
	issued      time.Time
	inspectable bool // whether the token's policies allow lookupSelf
}

func (l lease) lifetime() time.Duration { return time.Duration(l.Seconds) * time.Second }

// lasts reports whether a token exists, and has used less than the given part of its lifetime.
func (l lease) lasts(part float64) bool {
	return l.Token != "" && (l.Seconds == 0 || time.Since(l.began).Seconds() < part*float64(l.Seconds))
}

// session obtains tokens from an auth method, and keeps the current token.
type session struct {
	client *Client
	method authMethod

	// busy is a lock on the remaining fields. It is held during requests, so that concurrent callers share one login.
	busy     chan struct{}
	lease    lease
	failures int               // the number of consecutive failed logins with the same credentials
	failed   map[string]string // those credentials
	failure  error
	retryAt  time.Time
}

func newSession(c *Client, m authMethod) (*session, error) {
	switch m.kind {
	case authAppRole:
		if m.roleIDFile == "" || m.secretIDFile == "" || m.role != "" || m.jwtFile != "" {
			return nil, errors.New("vault: auth=approle requires role-id-file and secret-id-file, and accepts neither auth-role nor jwt-file")
		}
	case authKubernetes:
		if m.role == "" || m.roleIDFile != "" || m.secretIDFile != "" {
			return nil, errors.New("vault: auth=kubernetes requires auth-role, and accepts neither role-id-file nor secret-id-file")
		}
		m.jwtFile = cmp.Or(m.jwtFile, defaultJWTFile)
	default:
		return nil, errors.New("vault: a login requires the query parameter auth=approle or auth=kubernetes")
	}
	m.path = cmp.Or(strings.TrimPrefix(strings.Trim(m.path, "/"), "auth/"), m.kind)
	return &session{client: c, method: m, busy: make(chan struct{}, 1)}, nil
}

func (s *session) lock(ctx context.Context) error {
	select {
	case s.busy <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait for the login at %s: %w", s.client.API, ctx.Err())
	}
}

func (s *session) unlock() { <-s.busy }

// current returns a token. After half of the token's lifetime, it renews the token or logs in again. Renewal comes
// first, because a secret ID may allow only a few logins.
func (s *session) current(ctx context.Context) (lease, error) {
	if err := s.lock(ctx); err != nil {
		return lease{}, err
	}
	defer s.unlock()
	if s.lease.lasts(0.5) {
		return s.lease, nil
	}
	var err error
	if s.lease.Renewable && s.lease.lasts(1) {
		err = s.renew(ctx)
	}
	if err == nil && !s.lease.lasts(0.5) {
		err = s.logIn(ctx)
	}
	if err != nil && !s.lease.lasts(1) {
		return lease{}, err
	}
	return s.lease, nil
}

// renew extends the token's lifetime. If Vault rejects the renewal, the token is marked as not renewable.
func (s *session) renew(ctx context.Context) error {
	began := time.Now()
	r, err := s.client.send(ctx, http.MethodPost, s.client.API+renewSelf, s.lease.Token, struct{}{})
	switch code := statusOf(err); {
	case code == http.StatusBadRequest || code == http.StatusForbidden || err == nil && r.Auth.Seconds <= 0:
		s.lease.Renewable = false
	case err != nil:
		s.lease.Renewable = s.lease.lasts(0.75) // leave time for a login, because some renewals fail for good with status 500
		return err
	default:
		// Vault shortens the lease when the token approaches its maximum lifetime.
		s.lease.Renewable = r.Auth.Renewable && r.Auth.Seconds >= s.lease.Seconds
		s.lease.Seconds, s.lease.began = r.Auth.Seconds, began
	}
	return nil
}

// logIn replaces the token. After a failure, it repeats the error until a delay has passed or the credentials change.
func (s *session) logIn(ctx context.Context) error {
	body, err := s.method.credentials()
	if err != nil {
		return fmt.Errorf("log in to Vault: %w", err)
	}
	if !maps.Equal(body, s.failed) {
		s.failures = 0
	} else if time.Now().Before(s.retryAt) {
		return s.failure
	}
	began := time.Now()
	r, err := s.client.send(ctx, http.MethodPost, s.client.url("auth/"+s.method.path+"/login"), "", body)
	if err == nil && r.Auth.Token == "" {
		err = errors.New("the response contains no token; check that the auth method requires no MFA")
	}
	if err != nil {
		return s.fail(body, err)
	}
	s.lease, s.failed = r.Auth, nil
	_, err = s.client.send(ctx, http.MethodGet, s.client.API+lookupSelf, s.lease.Token, nil)
	s.lease.began, s.lease.issued, s.lease.inspectable = began, began, statusOf(err) != http.StatusForbidden
	return nil
}

// fail records a failed login. Its result is not a StatusError, because callers would attribute the status to their
// own request. For example, 404 would mean that their secret was deleted.
func (s *session) fail(body map[string]string, err error) error {
	text, retries := err.Error(), loginRetries
	for _, field := range []string{"secret_id", "jwt"} {
		if secret := body[field]; secret != "" { // some of Vault's errors quote their input
			text = strings.ReplaceAll(text, secret, "[redacted]")
		}
	}
	if code := statusOf(err); code == http.StatusBadRequest || code == http.StatusForbidden {
		text += "; check the auth method, its role and the server's credentials, as described in " + loginManual
		if s.method.kind == authAppRole && code == http.StatusBadRequest {
			retries = secretIDRetries
		}
	}
	s.failures++
	s.failed, s.failure, s.retryAt = body, errors.New("log in to Vault: "+text), time.Now().Add(retries.Delay(s.failures))
	return s.failure
}

var loginManual = manual.URL("docs/guides/remove-api-key.md#log-in-to-vault")

// discardIfInvalid handles a request that Vault denied with status 403, and reports whether another token may succeed.
// Vault uses that status both for an invalid token and for a path that the policy denies. A new token would not help
// in the second case, so the function asks Vault about the token.
func (s *session) discardIfInvalid(ctx context.Context, token string, denial error) bool {
	if s.lock(ctx) != nil {
		return false
	}
	defer s.unlock()
	if token != s.lease.Token { // a concurrent request has already discarded the token
		return true
	}
	var invalid bool
	switch age := time.Since(s.lease.issued); {
	case age < minTokenAge:
	case s.lease.inspectable:
		_, err := s.client.send(ctx, http.MethodGet, s.client.API+lookupSelf, token, nil)
		invalid = statusOf(err) == http.StatusForbidden
	default: // only recent versions of Vault name the cause
		invalid = age >= minDoubtfulTokenAge || strings.Contains(denial.Error(), "* invalid token")
	}
	if invalid {
		s.lease = lease{}
	}
	return invalid
}
