package xds_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// TestDigestOfPublicListeners checks that an update in place can be confirmed, although Envoy reports the old version.
func TestDigestOfPublicListeners(t *testing.T) {
	digest := func(name, version string) string { return xds.Digest(map[string]string{name: version}) }
	if digest("edge/443", "1") != digest("edge/443", "2") || digest("edge/443", "1") == digest("edge/444", "1") || digest("in/http", "1") == digest("in/http", "2") {
		t.Error("the digest must ignore the versions of public listeners, and nothing else")
	}
}
