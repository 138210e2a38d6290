package xds_test

import (
	"testing"
	"time"

	jwtauthnv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestRetriesOfCachedVerifiers checks that a gateway with twice as many verifiers waits twice as long after a failed fetch.
func TestRetriesOfCachedVerifiers(t *testing.T) {
	c, provider := xdstest.PublicConfig(), xdstest.Provider("one", "")
	provider.KeysURI = "https://one.example/keys"
	c.Providers = []xds.Provider{provider}
	for optimizes, want := range map[bool]time.Duration{false: time.Second, true: 2 * time.Second} {
		in := xdstest.Instance
		in.OptimizesEdge = optimizes
		resources, err := xds.Build(c, in)
		check(t, err)
		var got time.Duration
		for _, r := range (*resources)[xds.ExtensionType] {
			check(t, protorange.Range(r.Any().ProtoReflect(), func(at protopath.Values) error {
				if m, ok := at.Index(-1).Value.Interface().(protoreflect.Message); ok {
					fetch, _ := m.Interface().(*jwtauthnv3.JwksAsyncFetch)
					got = max(got, fetch.GetFailedRefetchDuration().AsDuration())
				}
				return nil
			}))
		}
		if got != want {
			t.Errorf("with OptimizesEdge %t, the gateway retries after %v, want %v", optimizes, got, want)
		}
	}
}
