package client

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/net/reach"
)

// The server addresses that a cluster advertises are cached in a separate file. They are not written to the
// contexts file, because that file contains private keys and may be read-only, a symbolic link, or owned by a
// server.

// DefaultCacheDir returns the value of [Options.CacheDir] that ztctl uses, or "" if the user has no cache
// directory. On Linux, the result is ~/.cache/ztmesh/servers unless XDG_CACHE_HOME is set.
func DefaultCacheDir() string {
	dir, err := os.UserCacheDir()
	if err != nil {
		return ""
	}
	return filepath.Join(dir, "ztmesh", "servers")
}

// KnownServers returns a context's server addresses together with the addresses cached in cacheDir for the
// same cluster. The addresses are in the order in which a new Client would try them.
func KnownServers(x identity.Context, cacheDir string) []string {
	return serverOrder(x.Servers, readServerCache(serverCacheFile(cacheDir, x)))
}

// serverCacheFile returns the path of the server address cache for a context's cluster. It returns "" if dir
// is empty.
func serverCacheFile(dir string, x identity.Context) string {
	if dir == "" {
		return ""
	}
	key := sha256.Sum256(fmt.Appendf(nil, "%q %q", x.Roots, x.Servers))
	return filepath.Join(dir, fmt.Sprintf("%x.json", key[:16]))
}

// readServerCache returns the cached addresses, starting with the server that responded last.
func readServerCache(path string) []string {
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil
	}
	var servers []string
	if json.Unmarshal(raw, &servers) != nil {
		return nil // Client.Close overwrites the file after the next response
	}
	return slices.DeleteFunc(servers, func(address string) bool { return reach.Admin.Check(address) != nil })
}

// serverOrder returns the server addresses in failover order, without duplicates. The first cached address
// comes first, because it belongs to the server that responded most recently. The configured addresses come
// next, because the addresses that servers advertise may not be reachable from this machine. The remaining
// cached addresses come last.
func serverOrder(configured, cached []string) []string {
	var out []string
	for _, address := range slices.Concat(cached[:min(1, len(cached))], configured, cached) {
		if !slices.Contains(out, address) {
			out = append(out, address)
		}
	}
	return out
}

// writeServerCache writes the server addresses to the cache file if they differ from the cached addresses. It
// ignores errors, because the cache is optional: the cluster advertises its addresses again to the next
// client.
func writeServerCache(path string, cached, servers []string) {
	if path == "" || slices.Equal(cached, servers) {
		return
	}
	raw, err := json.Marshal(servers)
	if err == nil && os.MkdirAll(filepath.Dir(path), 0o700) == nil {
		_ = privatefile.Write(path, raw)
	}
}
