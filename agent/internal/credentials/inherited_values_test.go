package credentials

import (
	"testing"
	"testing/synctest"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	secretv3 "github.com/envoyproxy/go-control-plane/envoy/service/secret/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/xds"
)

// TestInheritedValue checks each event that ends a value from an earlier agent, which last reached a server half a
// lifetime ago.
func TestInheritedValue(t *testing.T) {
	for name, c := range map[string]struct {
		expiresIn time.Duration
		event     func(*bed)
		want      string
	}{
		"the lifetime ends":  {0, func(b *bed) { b.pass(lifetime / 2) }, ""},
		"the token expires":  {2 * time.Minute, func(b *bed) { b.pass(time.Minute + time.Second) }, ""},
		"servers reject":     {0, func(b *bed) { b.fail(time.Minute, codes.PermissionDenied) }, ""},
		"a server omits it":  {0, func(b *bed) { b.reconnect(); b.list("a") }, ""},
		"a server erases it": {0, func(b *bed) { b.reconnect(); b.list("a", header(0, "first")) }, ""},
		"a server sends it":  {0, func(b *bed) { b.reconnect(); b.list("a", header(6, "first")) }, "v6"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b, held := newBed(t), value{version: 5}
				if c.expiresIn > 0 {
					held.expires = time.Now().Add(c.expiresIn)
				}
				b.cfg.LastContact = func() time.Time { return time.Now().Add(-lifetime / 2) }
				b.fail(0, codes.Unavailable)
				p, secret := newPipe(t.Context()), xds.CredentialSecretName("shop/pay", "first")
				p.in <- &discoveryv3.DeltaDiscoveryRequest{
					ResourceNamesSubscribe: []string{secret}, InitialResourceVersions: map[string]string{secret: resourceVersion("abc", held)},
				}
				go func() {
					_ = b.Intercept(nil, p, &grpc.StreamServerInfo{FullMethod: secretv3.SecretDiscoveryService_DeltaSecrets_FullMethodName}, nil)
				}()
				b.pass(time.Minute)
				b.want(p, "waiting")
				b.wantStatus(5, "previous agent")
				if got := b.received().GetHeld(); len(got) != 1 || got[0].GetVersion() != 5 {
					t.Errorf("a server cannot tell whether it lags behind Envoy: the first message lists %v", got)
				}
				c.event(b)
				b.want(p, c.want)
			})
		})
	}
}

// reconnect lets the Holder connect to the server a again.
func (b *bed) reconnect() {
	b.change(2*xds.RetryMax, func() {
		b.preferred = "a"
		clear(b.failures)
	})
}
