// Package vault is a small client for the HTTP API of HashiCorp Vault and OpenBao.
package vault

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// Time and size limits for a Vault response.
const (
	timeout     = 5 * time.Second
	maxResponse = 1 << 20
)

// Client calls one Vault server.
type Client struct {
	API       string // https://HOST:PORT/v1
	TokenFile string // if empty, VAULT_TOKEN is used
	CAFile    string // if empty, VAULT_CACERT or the public roots are used
	Manual    string // the page that describes the policy that the token needs
}

// StatusError is a response with a status other than 200.
type StatusError struct {
	Code int
	text string
}

func (e *StatusError) Error() string { return e.text }

// ParseURL parses the URL of a Vault server and checks that it is safe to send a token there.
func ParseURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil {
		return nil, errors.New("vault: invalid URL") // err is dropped because it quotes the URL
	}
	loopback := u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
	switch {
	case u.Scheme != "https" && !(u.Scheme == "http" && loopback):
		return nil, errors.New("vault: the URL must begin with https://")
	case u.User != nil:
		return nil, errors.New("vault: the URL must not contain a user; set VAULT_TOKEN, or specify a token file with token-file=")
	}
	return u, nil
}

// RenewToken looks up the token and renews it once half of its lifetime has passed.
func (c Client) RenewToken(ctx context.Context) error {
	var token struct {
		TTL         int64 // in seconds; 0 if the token never expires
		CreationTTL int64 `json:"creation_ttl"`
		Renewable   bool
	}
	if err := c.Call(ctx, http.MethodGet, c.API+"/auth/token/lookup-self", nil, &token); err != nil {
		return err
	}
	if token.CreationTTL == 0 || token.TTL > token.CreationTTL/2 {
		return nil
	}
	if token.Renewable {
		return c.Call(ctx, http.MethodPost, c.API+"/auth/token/renew-self", struct{}{}, nil)
	}
	if c.TokenFile != "" { // the program that writes the file is responsible for replacing the token
		return nil
	}
	return fmt.Errorf("%s: the token in VAULT_TOKEN expires in %s and cannot be renewed", c.API, time.Duration(token.TTL)*time.Second)
}

// Call sends a request to the Vault API. It decodes the "data" field of the response into the last parameter.
func (c Client) Call(ctx context.Context, method, url string, body, data any) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var sent io.Reader
	if body != nil {
		b, err := json.Marshal(body)
		if err != nil {
			return err
		}
		sent = bytes.NewReader(b)
	}
	req, err := http.NewRequestWithContext(ctx, method, url, sent)
	if err != nil {
		return err
	}
	if err := c.authenticate(req); err != nil {
		return err
	}
	client, err := c.client()
	if err != nil {
		return err
	}
	resp, err := client.Do(req)
	if err != nil {
		return err // the error already includes the method and URL
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(io.LimitReader(resp.Body, maxResponse))
	if err != nil {
		return fmt.Errorf("%s: %w", url, err)
	}
	var response struct {
		Data   json.RawMessage
		Errors []string
	}
	if err := json.Unmarshal(b, &response); err != nil && resp.StatusCode == http.StatusOK {
		return fmt.Errorf("%s: not a valid Vault response: %w", url, err)
	}
	if resp.StatusCode != http.StatusOK {
		text := fmt.Sprintf("%s %s: %s %s", method, url, resp.Status, strings.Join(strings.Fields(strings.Join(response.Errors, "; ")), " "))
		if resp.StatusCode == http.StatusForbidden {
			text += "; see " + c.Manual + " for the policy that the token needs"
		}
		return &StatusError{resp.StatusCode, text}
	}
	if data == nil {
		return nil
	}
	if err := json.Unmarshal(response.Data, data); err != nil {
		return fmt.Errorf("%s: %w", url, err)
	}
	return nil
}

// authenticate adds the Vault token to a request. It rereads the token for every request, because another
// program may have replaced the token.
func (c Client) authenticate(req *http.Request) error {
	token := os.Getenv("VAULT_TOKEN")
	if c.TokenFile != "" {
		b, err := privatefile.ReadFromGroup(c.TokenFile)
		if err != nil {
			return fmt.Errorf("read the Vault token: %w", err)
		}
		token = strings.TrimSpace(string(b))
	}
	if token == "" {
		return errors.New("no Vault token; set VAULT_TOKEN, or specify a file with token-file= in the URL")
	}
	req.Header.Set("X-Vault-Token", token)
	req.Header.Set("X-Vault-Request", "true")
	if namespace := os.Getenv("VAULT_NAMESPACE"); namespace != "" {
		req.Header.Set("X-Vault-Namespace", namespace)
	}
	return nil
}

// client returns an HTTP client that does not follow redirects, because following a redirect could send the
// Vault token to another host.
func (c Client) client() (*http.Client, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if file := cmp.Or(c.CAFile, os.Getenv("VAULT_CACERT")); file != "" {
		pem, err := os.ReadFile(file)
		if err != nil {
			return nil, fmt.Errorf("read Vault's CA file: %w", err)
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("the Vault CA file %s contains no certificate", file)
		}
	}
	return &http.Client{
		Transport:     &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: config, DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}, nil
}
