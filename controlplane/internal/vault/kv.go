package vault

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"
)

// ErrNoSecret means that Vault has no secret at a path, or that the secret's current version was deleted.
var ErrNoSecret = errors.New("the secret does not exist")

// ParseServer returns a client for the server at a URL such as https://vault.example:8200?token-file=/run/token.
func ParseServer(text, manual string) (Client, error) {
	u, err := ParseURL(text)
	if err != nil {
		return Client{}, err
	}
	if u.Host == "" || strings.Trim(u.Path, "/") != "" {
		return Client{}, errors.New("vault: the URL must have a host and no path, such as https://vault.example:8200")
	}
	c := Client{API: u.Scheme + "://" + u.Host + "/v1", Manual: manual}
	options := map[string]*string{"token-file": &c.TokenFile, "ca-file": &c.CAFile}
	for key, values := range u.Query() {
		if options[key] == nil || len(values) != 1 || values[0] == "" {
			return Client{}, fmt.Errorf("vault: query parameter %q is unknown, empty or repeated; the supported parameters are token-file and ca-file", key)
		}
		*options[key] = values[0]
	}
	return c, nil
}

// Secret is the current version of a secret in a KV engine.
type Secret struct {
	Data    map[string][]byte // a value that is not a JSON string is in its JSON encoding
	Created time.Time         // zero in version 1 of the engine
}

// ReadKV reads a secret from version 1 or 2 of the KV engine. The path has the form that "vault kv get" accepts.
func (c Client) ReadKV(ctx context.Context, path string) (Secret, error) {
	var mount struct {
		Path, Type string
		Options    struct{ Version string }
	}
	if err := c.Call(ctx, http.MethodGet, c.url("sys/internal/ui/mounts/"+path), nil, &mount); err != nil {
		return Secret{}, err
	}
	if mount.Type != "kv" && mount.Type != "generic" { // reading from another engine could create credentials
		return Secret{}, fmt.Errorf("%w, because %s is not in a KV engine", ErrNoSecret, path)
	}
	var response struct {
		Data     map[string]json.RawMessage
		Metadata struct {
			Created time.Time `json:"created_time"`
		}
	}
	var into any = &response.Data
	if mount.Options.Version == "2" {
		path, into = mount.Path+"data/"+strings.TrimPrefix(path, mount.Path), &response
	}
	err := c.Call(ctx, http.MethodGet, c.url(path), nil, into)
	if status, ok := errors.AsType[*StatusError](err); ok && status.Code == http.StatusNotFound {
		err = ErrNoSecret
	}
	if err != nil {
		return Secret{}, err
	}
	out := Secret{Data: map[string][]byte{}, Created: response.Metadata.Created}
	for key, raw := range response.Data {
		var text string
		if out.Data[key] = raw; json.Unmarshal(raw, &text) == nil {
			out.Data[key] = []byte(text)
		}
	}
	return out, nil
}

func (c Client) url(path string) string { return c.API + "/" + (&url.URL{Path: path}).EscapedPath() }
