package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// adminTimeout limits how long reading Envoy's state may take.
	adminTimeout = 5 * time.Second
	// maxAdminResponse is the maximum size of an admin interface response, in bytes.
	maxAdminResponse = 64 << 20
	// maxWarming limits how many warming resources are reported.
	maxWarming = 20
)

// adminClient is a client for Envoy's admin interface.
type adminClient struct{ http *http.Client }

// newAdminClient returns a client for the named socket. It locates the socket for each request, because the
// socket may move when Envoy restarts.
func newAdminClient(files *datadir.RuntimeFiles, socket string) *adminClient {
	return &adminClient{&http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			var d net.Dialer
			return d.DialContext(ctx, "unix", files.Path(socket))
		},
		DisableKeepAlives: true,
	}}}
}

func (c *adminClient) get(ctx context.Context, path string) ([]byte, error) {
	return c.do(ctx, http.MethodGet, path)
}

func (c *adminClient) post(ctx context.Context, path string) error {
	_, err := c.do(ctx, http.MethodPost, path)
	return err
}

func (c *adminClient) do(ctx context.Context, method, path string) ([]byte, error) {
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

// serves reports whether Envoy has received its first configuration and is ready.
func (c *adminClient) serves(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, adminTimeout)
	defer cancel()
	_, err := c.get(ctx, "/ready")
	return err == nil
}

// configInUse returns the versions of Envoy's active configuration, as one digest per resource type. If it
// cannot read a resource type from Envoy, it omits that type's digest, and the server treats the type as
// unconfirmed. The withheld clusters count as active, because a call can use no other version of them.
func (c *adminClient) configInUse(ctx context.Context, withheld map[string]string) *ztv1.ConfirmRequest {
	ctx, cancel := context.WithTimeout(ctx, adminTimeout)
	defer cancel()
	out := &ztv1.ConfirmRequest{Digests: map[string]string{}}
	addWarming := func(versions map[string]string) {
		for name := range versions {
			if len(out.Warming) < maxWarming {
				out.Warming = append(out.Warming, name)
			}
		}
	}
	if active, warming, err := c.listeners(ctx); err == nil {
		out.Digests[xds.ListenerType] = xds.Digest(active)
		addWarming(warming)
	}
	if active, err := c.versions(ctx, "dynamic_active_clusters", "cluster"); err == nil {
		for name, version := range withheld {
			active[name] = cmp.Or(active[name], version)
		}
		out.Digests[xds.ClusterType] = xds.Digest(active)
	}
	if warming, err := c.versions(ctx, "dynamic_warming_clusters", "cluster"); err == nil {
		addWarming(warming)
	}
	out.Routes, _ = c.versions(ctx, "dynamic_route_configs", "route_config")
	out.Extensions, out.Layers, _ = c.versionTexts(ctx)
	slices.Sort(out.Warming)
	return out
}

// configDump reads one resource of Envoy's configuration dump, limited to the fields in mask. Callers request
// only names and versions, which keeps the response small even for large configurations.
func (c *adminClient) configDump(ctx context.Context, resource, mask string, into any) error {
	body, err := c.get(ctx, "/config_dump?resource="+resource+"&mask="+url.QueryEscape(mask))
	if err != nil {
		return err
	}
	return json.Unmarshal(body, into)
}

// listeners returns the versions of the active and warming listeners, keyed by name.
func (c *adminClient) listeners(ctx context.Context) (active, warming map[string]string, err error) {
	type state struct {
		Version *string `json:"version_info"`
	}
	var dump struct {
		Configs []struct {
			Name    string `json:"name"`
			Active  *state `json:"active_state"`
			Warming *state `json:"warming_state"`
		} `json:"configs"`
	}
	if err := c.configDump(ctx, "dynamic_listeners", "name,active_state.version_info,warming_state.version_info", &dump); err != nil {
		return nil, nil, err
	}
	active, warming = map[string]string{}, map[string]string{}
	for _, l := range dump.Configs {
		if l.Active != nil && l.Active.Version != nil {
			active[l.Name] = *l.Active.Version
		}
		if l.Warming != nil && l.Warming.Version != nil {
			warming[l.Name] = *l.Warming.Version
		}
	}
	return active, warming, nil
}

// The versions method reads one resource of Envoy's configuration dump, such as "dynamic_active_clusters",
// and returns a map from each element's name to its version. Each element stores its name in a nested JSON
// object, and the field parameter is the key of that object, such as "cluster".
func (c *adminClient) versions(ctx context.Context, resource, field string) (map[string]string, error) {
	var dump struct {
		Configs []map[string]json.RawMessage `json:"configs"`
	}
	if err := c.configDump(ctx, resource, "version_info,"+field+".name", &dump); err != nil {
		return nil, err
	}
	out := map[string]string{}
	for _, config := range dump.Configs {
		var version string
		var element struct{ Name string }
		if err := errors.Join(json.Unmarshal(config["version_info"], &version), json.Unmarshal(config[field], &element)); err != nil {
			return nil, fmt.Errorf("%s: %w", resource, err)
		}
		out[element.Name] = version
	}
	return out, nil
}

// versionTexts returns the versions of the extensions and runtime layers that Envoy has received. It reads
// them from Envoy's statistics, because the configuration dump omits runtime layers and some extensions. It
// skips empty version statistics, which belong to resources that Envoy has not received yet.
func (c *adminClient) versionTexts(ctx context.Context) (extensions, layers map[string]string, err error) {
	const discovery, text = "extension_config_discovery.", ".version_text"
	body, err := c.get(ctx, "/stats?type=TextReadouts&filter="+url.QueryEscape(`^(extension_config_discovery\..*|runtime)\.version_text$`))
	if err != nil {
		return nil, nil, err
	}
	extensions, layers = map[string]string{}, map[string]string{}
	for line := range strings.Lines(string(body)) {
		stat, version, ok := strings.Cut(strings.TrimSpace(line), ": ")
		name, isVersion := strings.CutSuffix(stat, text)
		version = strings.Trim(version, `"`)
		if !ok || !isVersion || version == "" {
			continue
		}
		if name == "runtime" {
			layers[xds.GatesName] = version
			continue
		}
		if name, ok = strings.CutPrefix(name, discovery); !ok {
			continue
		}
		_, name, _ = strings.Cut(name, ".") // "http_filter." or "network_filter."
		extensions[name] = version
	}
	return extensions, layers, nil
}

// closedGates returns the runtime keys of Envoy's closed gates.
func (c *adminClient) closedGates(ctx context.Context) (map[string]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, adminTimeout)
	defer cancel()
	body, err := c.get(ctx, "/runtime")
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

// listenersByName returns the addresses of each active listener that has a socket.
func (c *adminClient) listenersByName(ctx context.Context) (map[string][]netip.AddrPort, error) {
	ctx, cancel := context.WithTimeout(ctx, adminTimeout)
	defer cancel()
	body, err := c.get(ctx, "/listeners?format=json")
	if err != nil {
		return nil, err
	}
	type address struct {
		Socket struct {
			Address string `json:"address"`
			Port    uint16 `json:"port_value"`
		} `json:"socket_address"`
	}
	var response struct {
		Listeners []struct {
			Name   string    `json:"name"`
			First  address   `json:"local_address"`
			Others []address `json:"additional_local_addresses"`
		} `json:"listener_statuses"`
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return nil, err
	}
	out := map[string][]netip.AddrPort{}
	for _, l := range response.Listeners {
		for _, at := range append(l.Others, l.First) {
			if ip, err := netip.ParseAddr(at.Socket.Address); err == nil { // internal listeners have no IP address
				out[l.Name] = append(out[l.Name], netip.AddrPortFrom(ip.Unmap(), at.Socket.Port))
			}
		}
	}
	return out, nil
}
