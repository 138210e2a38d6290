package serve

import (
	"context"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Config configures a Fleet. Only Authorize is required.
type Config struct {
	// Authorize uses the peer's certificate or credentials to identify the instance that opened a stream. An
	// error from Authorize is logged but not sent to the peer.
	Authorize func(ctx context.Context) (instance string, err error)

	// BeforeConnect is called before an ADS stream is admitted. Unlike OnConnect, it may block without delaying other
	// instances. ctx is the stream's context, and an error ends the stream. The field may be nil.
	BeforeConnect func(ctx context.Context, instance string) error

	// OnConnect is called when an instance's first stream sends a valid request. The server responds only
	// after the callback returns. The callback runs on the stream's goroutine, so it should return quickly.
	// It may call the Fleet's setters.
	//
	// The instance receives no response until it has a configuration. An ADS server must therefore call
	// SetGates and SetResources for every instance. If the instance gets its secrets from the Fleet, the
	// server must also call SetSecrets. To reject an instance that should not exist, pass nil resources to
	// SetResources.
	OnConnect func(instance string)

	// OnDisconnect is called after an instance's last stream ends. For each instance, calls to OnConnect and
	// OnDisconnect alternate and never overlap.
	OnDisconnect func(instance string)

	// OnForeignName is called when a stream requests a resource name that does not belong to its instance.
	// ctx is the stream's context. The function should return quickly.
	OnForeignName func(ctx context.Context, instance, typeURL, name string)

	// Behind reports whether this server's state may be older than the state of other servers. In that case, the
	// Fleet turns away proxies that already have a configuration, so that they try another server instead of
	// returning to outdated endpoints and policies. The field may be nil.
	Behind func() bool

	// Retain keeps an instance's configuration after its last stream ends. It also allows the configuration
	// to be set before the first stream opens. The option is intended for agents, which serve a single proxy.
	//
	// Control plane servers must leave Retain off and set the configuration in OnConnect. A proxy may use a
	// different server for hours and then reconnect to this one. If this server had retained the proxy's
	// configuration, the proxy would receive stale resources.
	Retain bool

	Server  string                // identifies this server to Envoy; not secret
	Logger  *slog.Logger          // if nil, logs are discarded
	Metrics prometheus.Registerer // if nil, metrics are not registered
	Now     func() time.Time      // defaults to time.Now

	Admission Admission // limits for connecting proxies
	Retry     Retry     // backoff for resending rejected resources

	FirstRequest time.Duration // time limit for a new stream's first request; default 10 s
	SendTimeout  time.Duration // time limit for a peer to read a response; default 30 s
}

func (c Config) withDefaults() Config {
	if c.OnConnect == nil {
		c.OnConnect = func(string) {}
	}
	if c.OnDisconnect == nil {
		c.OnDisconnect = func(string) {}
	}
	if c.OnForeignName == nil {
		c.OnForeignName = func(context.Context, string, string, string) {}
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	c.Retry = c.Retry.withDefaults()
	if c.FirstRequest == 0 {
		c.FirstRequest = 10 * time.Second
	}
	if c.SendTimeout == 0 {
		c.SendTimeout = 30 * time.Second
	}
	return c
}
