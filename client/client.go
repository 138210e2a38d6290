// Package client calls the Admin API of a ztmesh cluster. It selects a server, fails over to the
// other servers, and retries calls when that is safe. ztctl is built on this package.
//
// [Open] creates a [Client] from a contexts file, such as the file that "ztd init" writes or the
// file that ztctl maintains. A context holds an admin credential, the cluster's root certificates
// and the server addresses. [New] creates a Client from a context in memory, and [Login] obtains a
// context in exchange for a JWT from an identity provider.
//
// # Failover
//
// A call goes to the first reachable server. If that server responds with UNAVAILABLE, because it
// has no leader or is shutting down, the call goes to the next server. Later calls start with the
// server that responded last. A stream fails over only while it is being opened.
//
// # Retries
//
// A read, including a dry run, is retried for up to four seconds while the cluster elects a leader
// or rate-limits the caller. If no server is reachable, the read fails without a retry, unless it
// uses [WaitForServers].
//
// A change is retried for up to twice [Options.Timeout] while servers restart, while they elect a
// leader, and while the outcome of an attempt is unknown. All attempts use the same idempotency
// key, so the change takes effect at most once. The Client generates a key if the request has
// none. If the outcome is still unknown after the last attempt, the call returns an
// [UnknownOutcomeError].
//
// Other failed calls return gRPC status errors. The package never prints or logs.
package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// DefaultTimeout is the default value of [Options.Timeout].
const DefaultTimeout = 30 * time.Second

// Options configures a [Client]. The zero value is ready to use.
type Options struct {
	// Timeout limits the duration of a read call. For a call that changes state, it limits each attempt. It
	// does not apply to streams. The default is [DefaultTimeout].
	Timeout time.Duration

	// CacheDir is the directory that caches the server addresses advertised by the cluster. [Client.Close]
	// writes the cache. Later clients can then fail over to servers that their context does not list. If
	// CacheDir is empty, addresses are not cached. See [DefaultCacheDir].
	CacheDir string

	// OnWait, if set, is called when a call finds no reachable server and starts waiting. Its arguments are
	// the connection error and the maximum waiting time. OnWait is called at most once per call.
	OnWait func(err error, limit time.Duration)

	// Now returns the current time for checking certificate validity. The default is [time.Now].
	Now func() time.Time
}

func (o Options) withDefaults() Options {
	o.Timeout = cmp.Or(o.Timeout, DefaultTimeout)
	if o.Now == nil {
		o.Now = time.Now
	}
	return o
}

// Client calls the Admin API of one cluster, with failover and retries. It is safe for concurrent
// use.
type Client struct {
	ztv1.AdminServiceClient

	conn         *retryConn
	context      identity.Context // as passed to New
	contextsFile string           // where Renew saves the credential; empty unless Open created the Client
	cacheFile    string           // empty if addresses are not cached
	cached       []string         // the addresses that New read from cacheFile
}

// Open returns a Client for the named context in a contexts file. If the name is empty, Open uses the file's
// current context. [DefaultContextsFile] returns the path of the file that ztctl uses.
//
// The Client rereads the context whenever it connects to a server, so it keeps working after [Client.Renew] or
// another process has renewed the credential.
//
// Open can return any error that [LoadContext] or [New] returns.
func Open(contextsFile, name string, opts Options) (*Client, error) {
	x, err := LoadContext(contextsFile, name)
	if err != nil {
		return nil, err
	}
	return withCredentials(x, contextsFile, opts)
}

// New returns a Client that uses the server addresses and the credential in the given context. The Client
// does not connect until its first call. If the credential has expired, New returns an error that wraps an
// [ExpiredError].
func New(x identity.Context, opts Options) (*Client, error) { return withCredentials(x, "", opts) }

// withCredentials implements New and Open. The contexts file is empty if the context does not come from a file.
func withCredentials(x identity.Context, contextsFile string, opts Options) (*Client, error) {
	opts = opts.withDefaults()
	config, err := TLSConfig(x, opts.Now)
	if err != nil {
		return nil, fmt.Errorf("context %q: %w", x.Name, err)
	}
	if contextsFile != "" {
		config = reloading(config, contextsFile, x, opts.Now)
	}
	cacheFile := serverCacheFile(opts.CacheDir, x)
	cached := readServerCache(cacheFile)
	c, err := dial(serverOrder(x.Servers, cached), config, opts)
	if err != nil {
		return nil, fmt.Errorf("context %q: %w", x.Name, err)
	}
	c.context, c.contextsFile, c.cacheFile, c.cached = x, contextsFile, cacheFile, cached
	return c, nil
}

// dial returns a Client for the given addresses and TLS configuration, without an identity.Context.
func dial(addresses []string, config *tls.Config, opts Options) (*Client, error) {
	f, err := dialServers(addresses, config)
	if err != nil {
		return nil, err
	}
	conn := &retryConn{failoverConn: f, opts: opts}
	return &Client{AdminServiceClient: ztv1.NewAdminServiceClient(conn), conn: conn}, nil
}

// Context returns the context that c uses. Its server list includes the cached addresses.
func (c *Client) Context() identity.Context {
	x := c.context
	x.Servers = serverOrder(x.Servers, c.cached)
	return x
}

// Close closes all connections. If [Options.CacheDir] is set, Close also saves the server addresses
// that the cluster has advertised.
func (c *Client) Close() error {
	if advertised := c.conn.lastHeaders().advertised; len(advertised) > 0 {
		preferred := c.conn.ordered()[0].address
		writeServerCache(c.cacheFile, c.cached, serverOrder(nil, append([]string{preferred}, advertised...)))
	}
	return c.conn.Close()
}

// PreferNextServer moves the preferred server to the end of the failover order. Call it after a
// stream fails, so that the next stream opens on a different server.
func (c *Client) PreferNextServer() { c.conn.moveToBack(c.conn.ordered()[0]) }

// Server is a client for the Admin API of a single server. Its calls have no failover, retries or timeout. A
// Server shares its connection with the [Client] that returned it.
type Server struct {
	ztv1.AdminServiceClient
	Address string // host:port of the admin port
}

// Servers returns the servers that the context lists and the servers that the cluster advertises. Use it to
// read data that each server stores separately, such as its copy of the audit log.
//
// A server may be unreachable at its advertised address, for example behind NAT. Servers therefore skips an
// unreachable server unless the context lists that server. It returns the connection errors of the skipped
// servers separately, and these errors do not mean that the call failed.
func (c *Client) Servers(ctx context.Context) (servers []Server, skipped []error, err error) {
	// Every response lists the advertised addresses in a header.
	if _, err := c.GetServerInfo(ctx, &ztv1.GetServerInfoRequest{}); err != nil {
		return nil, nil, err
	}
	if err := c.conn.addServers(c.conn.lastHeaders().advertised); err != nil {
		return nil, nil, err
	}
	for _, s := range c.conn.ordered() {
		if slices.Contains(c.context.Servers, s.address) || firstReady(ctx, []*serverConn{s}) != nil {
			servers = append(servers, Server{ztv1.NewAdminServiceClient(s), s.address})
		} else {
			skipped = append(skipped, s.connectError())
		}
	}
	return servers, skipped, nil
}

// Conn returns the connection that c uses. Calls on the connection have the same failover and retries as the
// methods of c. Use Conn to intercept calls, for example to restrict them to certain methods.
func (c *Client) Conn() grpc.ClientConnInterface { return c.conn }
