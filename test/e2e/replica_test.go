package e2e_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestReplica checks that a read replica serves proxies like any other server. It must contribute to
// receipts, send configuration changes, and keep serving when no voter is running. A proxy that fails over
// from a voter to the replica must not be sent its configuration again.
func TestReplica(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Tune: mesh.ExpectJoins})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
	voter, replica := m.Servers[0], m.Add(controlplane.JoinConfig{Replica: true})
	m.WaitJoined()
	callee := m.Enrol("shop/orders").UseServers(replica).Start()
	web := m.Enrol("shop/web").UseServers(voter, replica).Start()
	if at := m.Proxy(callee.ID).Server; at != replica.ID() {
		t.Fatalf("orders is connected to %s, want the replica", at)
	}
	if at := m.Proxy(web.ID).Server; at != voter.ID() {
		t.Fatalf("web is connected to %s, want the voter", at)
	}
	waitReachable(t, m, web)

	// Apply a change whose receipt needs ACKs through both the voter and the replica.
	client := &http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	m.Confirm(fmt.Sprintf(shopSpec, m.NewApp()) + `---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-writes}
spec: {from: {workloads: [web]}, to: {services: [orders], methods: [POST]}}
`)
	m.Until("web may write", func() bool {
		a, err := web.Call(client, http.MethodPost, orders, "/")
		return err == nil && a.Status == 200
	})

	// Stopping the only voter prevents writes, but everything else keeps working.
	pushes := pushCount(replica)
	voter.Stop()
	m.Until("the replica serves both", func() bool {
		resp, err := replica.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{Stale: true})
		if err != nil {
			return false
		}
		n := 0
		for _, p := range resp.Proxies {
			if p.Connected && p.Server == replica.ID() {
				n++
			}
		}
		return n == 2
	})
	if a, err := web.Call(client, http.MethodPost, orders, "/"); err != nil || a.Status != 200 {
		t.Errorf("a call while the only voter is down: got %v, %v, want 200", a, err)
	}
	if n := pushCount(replica) - pushes; n != 0 {
		t.Errorf("the replica sent %v responses (without secrets) that the Envoy already had, want 0", n)
	}
}
