package envoyproc

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
)

const (
	// AdminTimeout limits how long reading Envoy's state may take.
	AdminTimeout = 5 * time.Second
	// maxAdminResponse is the maximum size of an admin interface response, in bytes.
	maxAdminResponse = 64 << 20
)

// Admin is a client for Envoy's admin interface.
type Admin struct{ http *http.Client }

// NewAdmin returns a client for the named socket. It locates the socket for each request, because the
// socket may move when Envoy restarts.
func NewAdmin(files *datadir.RuntimeFiles, socket string) *Admin {
	return &Admin{&http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			var d net.Dialer
			return d.DialContext(ctx, "unix", files.Path(socket))
		},
		DisableKeepAlives: true,
	}}}
}

// Get returns the body of the response to a GET request. A status other than 200 is an error.
func (c *Admin) Get(ctx context.Context, path string) ([]byte, error) {
	return c.do(ctx, http.MethodGet, path)
}

// Post sends a POST request without a body. A status other than 200 is an error.
func (c *Admin) Post(ctx context.Context, path string) error {
	_, err := c.do(ctx, http.MethodPost, path)
	return err
}

func (c *Admin) do(ctx context.Context, method, path string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, "http://envoy"+path, nil)
	if err != nil {
		return nil, err
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxAdminResponse))
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", path, resp.Status)
	}
	return body, err
}

// Serves reports whether Envoy has received its first configuration and is ready.
func (c *Admin) Serves(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
	defer cancel()
	_, err := c.Get(ctx, "/ready")
	return err == nil
}

// Responds returns an error if Envoy's admin interface does not respond.
func (c *Admin) Responds(ctx context.Context) error {
	_, err := c.Get(ctx, "/hot_restart_version")
	return err
}

// ServesOrDrains is like Serves, but is also true while Envoy fails its health checks and keeps serving. The sidecar of a
// deleted pod must stay ready in that state, because Kubernetes uses a terminating pod as a last resort only while it is ready.
func (c *Admin) ServesOrDrains(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
	defer cancel()
	state, err := c.Get(ctx, "/ready")
	return err == nil || strings.HasPrefix(string(state), "DRAINING")
}

// ClosedGates returns the runtime keys of Envoy's closed gates.
func (c *Admin) ClosedGates(ctx context.Context) (map[string]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
	defer cancel()
	body, err := c.Get(ctx, "/runtime")
	if err != nil {
		return nil, err
	}
	var runtime struct {
		Entries map[string]struct {
			Final string `json:"final_value"`
		} `json:"entries"`
	}
	if err := json.Unmarshal(body, &runtime); err != nil {
		return nil, fmt.Errorf("parse Envoy runtime values: %w", err)
	}
	closed := map[string]bool{}
	for key, e := range runtime.Entries {
		if strings.HasPrefix(key, "zt.") && e.Final == "0" {
			closed[key] = true
		}
	}
	return closed, nil
}

// A Resetter asks Envoy to reset connections. Unlike the kernel's interface, it needs no capability.
type Resetter struct{ http *http.Client }

// NewResetter returns a client for Envoy's datadir.TerminateSocket.
func NewResetter(files *datadir.RuntimeFiles) Resetter {
	return Resetter{NewAdmin(files, datadir.TerminateSocket).http}
}

// NewOldResetter is like NewResetter, but for the old process of an upgrade.
func NewOldResetter(files *datadir.RuntimeFiles) Resetter {
	return Resetter{NewAdmin(files, datadir.OldResetSocket).http}
}

// Reset sends lines that select connections, such as xds.TerminateLine, and returns the body of the response. The body
// has one line for each connection that Envoy has reset.
func (r Resetter) Reset(ctx context.Context, lines string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://envoy/", strings.NewReader(lines))
	if err != nil {
		return "", err
	}
	resp, err := r.http.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("status %s; Envoy's log has the cause", resp.Status)
	}
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}
