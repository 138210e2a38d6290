package main

import (
	"testing"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// TestConfirmedDigest checks the digest of a proxy whose clusters are added, replaced and removed in any order.
func TestConfirmedDigest(t *testing.T) {
	p, want := newProxyGroup().newProxy(instance{}), map[string]string{}
	for _, step := range [][2]string{{"m", "1"}, {"z", "1"}, {"a", "1"}, {"m", "2"}, {"b", ""}, {"a", ""}, {"n", "1"}, {"z", ""}} {
		name, version := step[0], step[1]
		if version == "" {
			delete(want, name)
			p.replace(p.catalog.nameID(clusterType, name), nil)
		} else {
			want[name] = version
			v, err := p.catalog.add(clusterType, &discoveryv3.Resource{Name: name, Version: version})
			if err != nil {
				t.Fatal(err)
			}
			p.replace(v.name, v)
		}
		if p.activeConfiguration(1).Digests[xds.ClusterType] != xds.Digest(want) {
			t.Errorf("after %q: the digest is that of %v, want %v", step, p.versions(clusterType), want)
		}
	}
}
