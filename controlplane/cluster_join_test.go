package controlplane_test

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	"github.com/ztmesh/ztmesh/internal/zttest/errinfotest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestJoinSurvivesMistakes makes one mistake after another with a single join token, before and after the
// cluster has consumed the token. The server must still become a member, and nobody else may reuse the token.
func TestJoinSurvivesMistakes(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		mesh.ExpectJoins(cfg)
		cfg.Autopilot.Stable = 10 * patience // the first server stays the only voter
	})
	first, token, tmp := c.Servers[0], c.Token(""), t.TempDir()
	path := func(name string) string { return filepath.Join(tmp, name) }
	right := controlplane.JoinConfig{DataDir: path("data"), Server: first.Addresses().Node, Token: token}
	join := func(change func(*controlplane.JoinConfig)) (err error) {
		cfg := right
		change(&cfg)
		c.Until("a definite response", func() bool {
			err = controlplane.Join(c.ctx(), cfg)
			return !mesh.Retryable(err)
		})
		return err
	}
	unchanged := func(*controlplane.JoinConfig) {}
	members := func() []*ztv1.Member {
		return mesh.Retry(c.Mesh, "the members", func() (*ztv1.ListMembersResponse, error) {
			return c.Admin().ListMembers(c.ctx(), &ztv1.ListMembersRequest{})
		}).Members
	}

	foreign, err := atrest.NewKEKs(atrest.NewKEK())
	c.check(err)
	c.check(atrest.CreateKeyFile(path("foreign.kek"), foreign))
	c.check(os.Symlink(path("unmounted/keys"), path("keys")))
	c.check(os.MkdirAll(path("used/raft"), 0o700))
	for want, mistake := range map[string]func(*controlplane.JoinConfig){
		"cannot create the key-encryption key file": func(j *controlplane.JoinConfig) { j.KEK = "file:" + path("keys/kek") },
		"but the joining server has":                func(j *controlplane.JoinConfig) { j.KEK = "file:" + path("foreign.kek") },
		"belongs to an earlier server":              func(j *controlplane.JoinConfig) { j.DataDir = path("used") },
		"not a directory":                           func(j *controlplane.JoinConfig) { j.DataDir = path("foreign.kek/data") },
		"use the server's node port":                func(j *controlplane.JoinConfig) { j.Server = first.Addresses().Admin },
	} {
		if err := join(mistake); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	errinfotest.Check(t, join(func(j *controlplane.JoinConfig) { j.KEK = "file:" + path("foreign.kek") }), errinfo.WrongKEK)
	if got := members(); len(got) != 1 {
		t.Fatalf("a mistake created a member: %v", got)
	}

	// The cluster consumes the token, but the joining server cannot save the response.
	c.check(os.MkdirAll(path("data/roots.pem/obstacle"), 0o700))
	if err := join(func(j *controlplane.JoinConfig) { j.Replica = true }); err == nil || len(members()) != 2 {
		t.Fatalf("the join did not fail after the token was consumed: %v", err)
	}
	c.check(os.RemoveAll(path("data/roots.pem")))
	parsed, err := identity.ParseToken(token)
	c.check(err)
	key, err := datadir.Dir(right.DataDir).JoinKey(parsed)
	c.check(err)
	csr, err := identity.NewCSR(key)
	c.check(err)
	c.check(join(unchanged))
	c.check(join(unchanged)) // the command may have been interrupted just before it reported success
	if got := members(); len(got) != 2 || got[0].Replica || got[1].Replica {
		t.Errorf("the members after the join was resumed without the replica setting: %v", got)
	}

	// Resuming requires both the token and the key.
	if err := join(func(j *controlplane.JoinConfig) { j.DataDir = path("other") }); status.Code(err) != codes.PermissionDenied {
		t.Errorf("the token in another directory: %v", err)
	}
	s, err := controlplane.New(reseedConfig(right.DataDir))
	c.check(err)
	resume := func(token string, csr []byte) (err error) {
		c.Until("a definite response", func() bool {
			_, err = c.node(first, nil).EnrolServer(c.ctx(), &ztv1.EnrolServerRequest{Token: token, Server: s.ID(), IntermediateCsr: csr, Format: state.Format})
			return !mesh.Retryable(err)
		})
		return err
	}
	_, otherCSR := c.NewCSR()
	c.refused(codes.PermissionDenied, resume(token, otherCSR))
	c.refused(codes.PermissionDenied, resume(c.Token(""), csr))

	// The server first advertises the first server's address, and then an address at which nothing listens.
	host := c.Loopback()
	firstHost, firstPort, err := net.SplitHostPort(first.Addresses().Cluster)
	c.check(err)
	for _, wrong := range []string{firstHost, c.Loopback()} {
		p := c.place(right.DataDir, host, func(cfg *controlplane.Config) {
			cfg.Advertise, cfg.ClusterListen = wrong, net.JoinHostPort(host, firstPort)
		})
		c.untilReadyz(p, "cannot reach this server at its advertised address "+net.JoinHostPort(wrong, firstPort), "--advertise")
		if wrong == firstHost {
			c.Until("the leader to reject the address", func() bool { return strings.Contains(c.Log.String(), "the cluster rejects this server's address") })
		}
		p.stop()
	}
	c.untilReadyz(c.place(right.DataDir, host, nil), "ok revision=")
	if m := c.member(first); m.ClusterAddress != first.Addresses().Cluster {
		t.Errorf("the first server was displaced: %v", m)
	}
	c.refused(codes.PermissionDenied, resume(token, csr)) // the server has been started
}
