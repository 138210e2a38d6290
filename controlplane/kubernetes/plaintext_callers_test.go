package kubernetes

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestSourcePods(t *testing.T) {
	c, now := newCachedCluster(t), time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	all := &Clusters{cfg: Config{Now: func() time.Time { return now }}, byName: map[string]*cluster{"east": c.cluster}}
	start := func(name, address, labels, spec string) {
		cacheObject(t, c.pods, `"metadata": {"namespace": "shop", "name": %q, "uid": %[1]q, "creationTimestamp": %q, "labels": {%s}}, "spec": {%s}, "status": {"podIP": %q}`,
			name, now.Format(time.RFC3339), labels, spec, address)
		c.addresses.observe(c.pods.get("shop", name), false, now)
	}
	remove := func(name string) {
		p := c.pods.get("shop", name)
		c.pods.store.Delete(p)
		c.addresses.observe(p, true, now)
	}
	check := func(address string, began time.Time, want string) {
		t.Helper()
		r := &ztv1.DecisionRecord{Plaintext: true, Source: address, First: timestamppb.New(began)}
		all.IdentifySource(r)
		all.MarkJoined()(r)
		got := "unknown"
		if p := r.SourcePod; p != nil {
			got = fmt.Sprintf("%s/%s/%s outside=%t joined=%t", p.Cluster, p.Namespace, p.ServiceAccount, p.StaysOutside, p.Joined)
		}
		if got != want {
			t.Errorf("%s is %q, want %q", address, got, want)
		}
	}
	const account = `"serviceAccountName": "default"`
	began := now
	start("old", "192.0.2.1", "", account)
	start("ingress", "192.0.2.2", `"ztmesh.dev/inject": "false"`, account)
	start("agent", "192.0.2.3", "", account+`, "hostNetwork": true`)
	start("new", "192.0.2.4", "", account+`, "initContainers": [{"name": "ztmesh"}]`)
	check("192.0.2.1", now, "east/shop/default outside=false joined=false")
	check("192.0.2.3", now, "east// outside=true joined=false")
	check("192.0.2.9", now, "unknown")

	// A report can arrive after its pod is gone, and even after another pod has taken the address.
	remove("old")
	now = now.Add(time.Minute)
	start("successor", "192.0.2.1", `"ztmesh.dev/inject": "false"`, `"serviceAccountName": "other"`)
	check("192.0.2.1", began, "east/shop/default outside=false joined=true")
	check("192.0.2.1", now, "east/shop/other outside=true joined=false")
	check("192.0.2.2", now, "east/shop/default outside=true joined=false")

	remove("successor")
	now = now.Add(2 * addressMemory)
	check("192.0.2.1", now, "unknown")
	if remove("ingress"); len(c.addresses.holders) != 3 {
		t.Errorf("%d addresses are remembered, want 3", len(c.addresses.holders))
	}
}
