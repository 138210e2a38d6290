package relay

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// TestDamagedBase checks that Envoy never receives a resource that was restored from a wrong base, and gets the whole resource on
// its next stream.
func TestDamagedBase(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	allow := func(path string) {
		m.Submit(`{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: api}, spec: {serves: [{name: http, port: 80, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: g}, spec: {from: {workloads: [api]}, to: {services: [api], paths: [` + path + `]}}}`)
	}
	allow("/first")
	in, server, log := m.EnrolAgent("shop/api"), m.Servers[0], &mesh.Log{}
	r := New(Config{
		Instance: in.ID, Path: filepath.Join(t.TempDir(), "accepted.xds"), Lifetime: func() time.Duration { return time.Hour },
		Logger: slog.New(slog.NewTextHandler(log, nil)), Now: time.Now,
		Client: func() (*nodeclient.Client, error) {
			return &nodeclient.Client{Servers: []string{server.Addresses().Node}, From: in.Address, TLS: m.ClientTLS(in.Node)}, nil
		},
	})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), mesh.Patience)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	running.Go(func() { _ = r.Serve(ctx, l) })
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(t, err)
	defer conn.Close()
	mesh.Until(t, "a connection to the server", func() bool { return r.Server() != "" })

	const policy = "policy/shop/api/http"
	open := func(encoding string, versions map[string]string) *adsclient.Client {
		t.Helper()
		mesh.Until(t, "the previous stream has ended", func() bool { return server.Metric("zt_serve_streams") == 0 })
		envoy, err := adsclient.Open(ctx, conn, in.ID)
		check(t, err)
		check(t, envoy.Resume(xds.ExtensionType, versions, policy))
		check(t, envoy.Subscribe(xds.RuntimeType, xds.GatesName)) // the response shows that the server has handled the first request
		mesh.Until(t, "a stream with the encoding "+encoding, func() bool { return server.Metric(`zt_serve_streams{encoding="`+encoding+`"}`) == 1 })
		return envoy
	}
	receive := func(envoy *adsclient.Client, typeURL, content string) {
		t.Helper()
		for {
			response, err := envoy.Recv()
			check(t, err)
			if response.TypeUrl != typeURL {
				continue
			}
			if !bytes.Contains(response.Resources[0].Resource.Value, []byte(content)) {
				t.Fatalf("%s lacks %q", response.Resources[0].Name, content)
			}
			check(t, envoy.Ack(response))
			return
		}
	}
	envoy := open("delta", nil)
	receive(envoy, xds.ExtensionType, "/first")
	mesh.Until(t, "the policy is stored", func() bool { return r.store.get(xds.ExtensionType, policy) != nil })
	versions := envoy.Versions(xds.ExtensionType)
	_ = envoy.Close() // returns the stream's final status

	damaged := proto.CloneOf(r.store.get(xds.ExtensionType, policy))
	damaged.Resource.Value[len(damaged.Resource.Value)-1]++
	r.store.writing.Lock()
	r.store.apply(0, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ExtensionType, Resources: []*discoveryv3.Resource{damaged}})
	r.store.writing.Unlock()
	envoy = open("delta", versions)
	receive(envoy, xds.RuntimeType, "")
	allow("/second")
	if response, err := envoy.Recv(); err == nil || !strings.Contains(log.String(), "checksum") {
		t.Fatalf("got %v and the log %q, want the stream to end because of a checksum", response, log)
	}
	envoy = open("compressed", versions)
	receive(envoy, xds.ExtensionType, "/second")
	_ = envoy.Close()
	open("delta", nil)
}
