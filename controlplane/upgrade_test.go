package controlplane_test

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestNewFieldsWaitForAllServers checks a cluster in which one server runs an older version. Every attempt to
// store a document that this server could not read is rejected with an error that names the field and the
// server, while all other operations keep working. After the server is upgraded, the documents are accepted.
// The same applies when an instance announces that it is leaving.
func TestNewFieldsWaitForAllServers(t *testing.T) {
	t.Parallel()
	c, upgrade := newOlderCluster(t, 3)
	first, second := c.Servers[0], c.Add(controlplane.JoinConfig{Format: 3})
	c.WaitJoined()
	c.Submit(shop)
	upgrade(first)
	slow := []*ztv1.File{{Name: "shop.yaml", Content: []byte(strings.Replace(shop, "protocol: http}", "protocol: http, timeout: 90s}", 1))}}
	ways := map[string]*ztv1.ApplyRequest{"an apply": {Files: slow}, "a dry run": {Files: slow, DryRun: true}, "a proposal": {Files: slow, Shadow: true}}
	waits := func(way, path string) {
		_, err := c.Leader().Admin().Apply(c.ctx(), ways[way])
		for ; mesh.Retryable(err); _, err = c.Leader().Admin().Apply(c.ctx(), ways[way]) {
		}
		c.refused(codes.InvalidArgument, err)
		problems := problemsOf(err)
		if len(problems) != 1 || problems[0].Path != path || problems[0].Code != "ZT4004" || !strings.Contains(problems[0].Message, second.ID()) {
			t.Errorf("%s: %v", way, problems)
		}
	}
	for _, way := range []string{"a dry run", "a proposal", "an apply"} {
		waits(way, "spec.serves[0].timeout")
	}
	provider := document("IdentityProvider", "mesh", "corp", `{issuer: "https://id.example", audiences: [shop], jwks: {uri: "https://id.example/keys"}}`)
	for field, value := range map[string]string{"except": "[{paths: [/admin]}]", "userPaths": `["/users/{sub}"]`} {
		grant := document("Grant", "shop", "new", "{from: {workloads: [web], users: {provider: corp}}, to: {services: [orders], "+field+": "+value+"}}")
		ways[field] = &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "shop.yaml", Content: []byte(shop + provider + grant)}}}
		waits(field, "spec.to."+field)
	}
	socket := document("Service", "shop", "api", "{external: {hosts: [api.example], port: 443}}") +
		document("Grant", "shop", "live", "{from: {workloads: [web]}, to: {services: [api], upgrades: [websocket]}}")
	ways["an external WebSocket"] = &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "shop.yaml", Content: []byte(shop + socket)}}}
	waits("an external WebSocket", "spec.to.upgrades")
	c.Submit(shop + workload("more", "one"))
	_, web := c.enrol("shop/web")
	leave := func() (*ztv1.LeaveResponse, error) { return c.node(first, web).Leave(c.ctx(), &ztv1.LeaveRequest{}) }
	_, err := leave()
	for ; mesh.Retryable(err); _, err = leave() {
	}
	c.refused(codes.FailedPrecondition, err)

	upgrade(second)
	mesh.Retry(c.Mesh, "an instance leaves", leave)
	for _, way := range []string{"a dry run", "a proposal", "an apply", "except", "userPaths", "an external WebSocket"} {
		mesh.Retry(c.Mesh, way, func() (*ztv1.ApplyResponse, error) { return c.Leader().Admin().Apply(c.ctx(), ways[way]) })
	}
	c.WaitJoined()
}

// TestSharedHostsWaitForAllServers checks that routes cannot share a host while a server would serve it with none of them.
func TestSharedHostsWaitForAllServers(t *testing.T) {
	t.Parallel()
	c, upgrade := newOlderCluster(t, 5)
	route := func(name string) string {
		return document("EdgeRoute", "shop", name, "{gateways: [public], hosts: [shop.example], rules: [{paths: [/"+name+"], to: [{service: orders}]}]}")
	}
	one := shop + route("a") + document("EdgeGateway", "shop", "public", `{listeners: [{host: shop.example, certificate: site}]}`) +
		document("Credential", "shop", "site", "{hosts: [shop.example], certificate: {}}")
	c.Submit(one)
	two := &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "shop.yaml", Content: []byte(one + route("b"))}}}
	_, err := c.Leader().Admin().Apply(c.ctx(), two)
	if problems := problemsOf(err); len(problems) == 0 || problems[0].Code != "ZT4004" || problems[0].Path != "spec.hosts" {
		t.Errorf("applying a second route: got %v, want ZT4004 at spec.hosts", err)
	}
	upgrade(c.Servers[0])
	mesh.Retry(c.Mesh, "a second route", func() (*ztv1.ApplyResponse, error) { return c.Leader().Admin().Apply(c.ctx(), two) })
}

// TestReleasedDataDirectory starts a server from a data directory that a released version of ztd (commit
// 8df4afc) wrote. The directory contains a snapshot and later log entries. Never regenerate the archive.
func TestReleasedDataDirectory(t *testing.T) {
	t.Parallel()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir := t.TempDir()
	check(unpack("testdata/data-directory-8df4afc.tar.gz", dir))

	// Start the clock at the time when the directory was written, so that its certificates are valid.
	began := time.Now()
	now := func() time.Time { return time.Date(2026, 12, 23, 2, 0, 0, 0, time.UTC).Add(time.Since(began)) }
	cfg := controlplane.Default()
	cfg.DataDir, cfg.Now, cfg.Logger = filepath.Join(dir, "d"), now, slog.New(slog.DiscardHandler)
	cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"
	s, err := controlplane.New(cfg)
	check(err)
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx) }()
	select {
	case <-s.Ready():
	case err := <-ended:
		t.Fatal(err)
	}

	contexts, err := identity.LoadContexts(filepath.Join(dir, "d.admin.yaml"))
	check(err)
	admin, _ := contexts.Find("")
	roots, err := identity.ParsePEM([]byte(admin.Roots))
	check(err)
	pair, err := identity.ParseKeyPair([]byte(string(admin.Key) + admin.Certificate))
	check(err)
	config, err := identity.ClientConfig(identity.Trust{
		TrustDomain: admin.TrustDomain, Now: now,
		Roots:       func() []*x509.Certificate { return roots },
		Certificate: func() (*tls.Certificate, error) { return pair.TLS(), nil },
	})
	check(err)
	conn, err := grpc.NewClient("passthrough:///"+s.Addresses().Admin, grpc.WithTransportCredentials(credentials.NewTLS(config)))
	check(err)
	defer conn.Close()
	api := ztv1.NewAdminServiceClient(conn)

	can, err := api.Can(ctx, &ztv1.CanRequest{Caller: "shop/web", Request: "GET orders /orders/7"})
	check(err)
	if can.Allowed || can.Reason != "block:shop/web" {
		t.Errorf("with the Block from the log after the snapshot: allowed %v, %s", can.Allowed, can.Reason)
	}
	history, err := api.ListRevisions(ctx, &ztv1.ListRevisionsRequest{})
	check(err)
	if n := len(history.Revisions); n != 2 {
		t.Errorf("there are %d revisions, want 2", n)
	}
	stop()
	check(<-ended)
}

// unpack extracts an archive into a directory.
func unpack(archive, to string) error {
	f, err := os.Open(archive)
	if err != nil {
		return err
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		return err
	}
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		name := filepath.Join(to, h.Name)
		if h.FileInfo().IsDir() {
			err = os.MkdirAll(name, h.FileInfo().Mode())
		} else {
			var b []byte
			if b, err = io.ReadAll(r); err == nil {
				err = os.WriteFile(name, b, h.FileInfo().Mode())
			}
		}
		if err != nil {
			return err
		}
	}
}
