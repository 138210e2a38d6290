package xds_test

import (
	"bytes"
	"encoding/hex"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/txtar"
	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// Short names for the helpers that nearly every test uses.
const td = xdstest.TrustDomain

var (
	id    = xdstest.ID
	check = xdstest.Check
)

func input(ar *txtar.Archive, name string) []byte {
	for _, f := range ar.Files {
		if f.Name == name {
			return f.Data
		}
	}
	return nil
}

func decode(t *testing.T, b []byte, v any) {
	t.Helper()
	d := yaml.NewDecoder(bytes.NewReader(b))
	d.KnownFields(true)
	check(t, d.Decode(v))
}

// serveAndCall returns the configuration of a workload that both serves ports and calls other services.
func serveAndCall() *xds.Config {
	c := xdstest.OrdersConfig("127.0.0.1:9000", "127.0.0.1:9001")
	web := xdstest.WebConfig()
	c.Destinations, c.TCPCalls = web.Destinations, web.TCPCalls
	return c
}

// diffResources compares names, versions and bytes.
func diffResources(a, b *xds.Resources) string {
	return cmp.Diff(flatten(a), flatten(b))
}

func flatten(r *xds.Resources) map[string]string {
	out := map[string]string{}
	for _, res := range r.All() {
		out[res.Type+" "+res.Name] = res.Version + " " + hex.EncodeToString(res.Any().GetValue())
	}
	return out
}
