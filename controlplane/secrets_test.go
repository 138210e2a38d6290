package controlplane_test

import (
	"bytes"
	"crypto/tls"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSecretsStayWhereTheyBelong runs a server with debug logging. No join token, private key or
// key-encryption key may appear in its log, in a response to another client, or in an unexpected file, and no
// file may be readable by other users (CVE-2023-0690). It verifies property P8 in docs/development/testing.md.
func TestSecretsStayWhereTheyBelong(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil) // logs at debug
	c.Submit(shop)
	token, serverToken, unused := c.Token("shop/web"), c.Token(""), c.Token("shop/orders")
	key, req := c.enrolment(token, "shop/web")
	svid, svidCSR := c.NewCSR()
	req.SvidCsr = svidCSR
	node := c.node(c.Servers[0], nil)
	_, err := node.Enrol(c.ctx(), req)
	c.check(err)
	_, err = node.Enrol(c.ctx(), &ztv1.EnrolRequest{Token: unused, Workload: "shop/web", Instance: mesh.NewID(), NodeCsr: svidCSR}) // rejected
	if err == nil {
		t.Error("an instance enrolled with the token of another workload")
	}
	_, csr := c.NewCSR()
	joined, err := node.EnrolServer(c.ctx(), &ztv1.EnrolServerRequest{Token: serverToken, Server: mesh.NewID(), IntermediateCsr: csr, Format: state.Format})
	c.check(err)

	dir := c.Servers[0].Dir
	secrets := map[string][]byte{"KEK": joined.KeyEncryptionKey}
	for name, token := range map[string]string{"token": token, "server token": serverToken, "unused token": unused} {
		secrets[name] = []byte(strings.Split(token, ".")[2])
	}
	intermediate := c.Servers[0].Intermediate()
	for name, k := range map[string]identity.PrivateKey{"intermediate": intermediate.Key, "admin": c.AdminPair().Key, "node": key, "workload": svid} {
		pem, err := k.PEM()
		c.check(err)
		secrets[name+" key"] = bytes.Split(pem.Reveal(), []byte("\n"))[1] // the first line after the header
		if len(secrets[name+" key"]) < 32 {
			t.Fatalf("%s: the line is too short to be from a PEM block", name)
		}
	}
	checkContent := func(where string, content []byte) {
		t.Helper()
		for name, secret := range secrets {
			for _, form := range [][]byte{secret, []byte(hex.EncodeToString(secret)), []byte(base64.StdEncoding.EncodeToString(secret))} {
				if bytes.Contains(content, form) {
					t.Errorf("%s contains the %s", where, name)
				}
			}
		}
	}

	var answers []proto.Message
	admin := c.Admin()
	add := func(m proto.Message, err error) {
		t.Helper()
		c.check(err)
		answers = append(answers, m)
	}
	list, err := admin.ListDocuments(c.ctx(), &ztv1.ListDocumentsRequest{})
	add(list, err)
	tokens, err := admin.ListTokens(c.ctx(), &ztv1.ListTokensRequest{})
	add(tokens, err)
	if len(tokens.Tokens) != 1 {
		t.Errorf("tokens: %v", tokens)
	}
	status, err := admin.GetStatus(c.ctx(), &ztv1.GetStatusRequest{})
	add(status, err)
	admins, err := admin.ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
	add(admins, err)
	members, err := admin.ListMembers(c.ctx(), &ztv1.ListMembersRequest{})
	add(members, err)
	info, err := admin.GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{})
	add(info, err)
	revisions, err := admin.ListRevisions(c.ctx(), &ztv1.ListRevisionsRequest{})
	add(revisions, err)
	for _, m := range answers {
		b, err := proto.Marshal(m)
		c.check(err)
		checkContent(string(m.ProtoReflect().Descriptor().Name()), b)
	}
	checkContent("the log", []byte(c.Log.String()))
	if !strings.Contains(c.Log.String(), "level=DEBUG") {
		t.Error("the server does not log at debug")
	}
	c.Until("no file is being replaced", func() bool {
		left, err := filepath.Glob(filepath.Join(dir, ".new-*"))
		c.check(err)
		return len(left) == 0
	})
	// Some secrets are stored in files next to the data directory, but never inside it.
	for path, name := range map[string]string{dir + ".kek": "KEK", dir + ".admin.yaml": "admin key"} {
		content, err := os.ReadFile(path)
		c.check(err)
		if !bytes.Contains(content, secrets[name]) && !bytes.Contains(content, []byte(hex.EncodeToString(secrets[name]))) {
			t.Errorf("the search does not find the secret that %s must contain", path)
		}
	}
	seen := 0
	c.check(filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		i, err := d.Info()
		if err != nil {
			return err
		}
		// The Raft log's files have other modes, but their directory is inaccessible to other users.
		within := strings.HasPrefix(path, filepath.Join(dir, "raft")+string(filepath.Separator))
		if i.Mode().Perm()&0o077 != 0 && !within {
			t.Errorf("%s has mode %v", path, i.Mode())
		}
		if d.IsDir() {
			return nil
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		seen++
		checkContent(path, content)
		return nil
	}))
	if seen < 6 {
		t.Errorf("only %d files were searched", seen)
	}
}

// TestForeignSecrets covers CVE-2021-34824. Several instances concurrently subscribe to each other's secrets
// while grants change and certificates are renewed. No sequence of subscriptions, ACKs, NACKs and reconnects
// may deliver another instance's secret. `make isolation` runs this test for longer. It verifies property P4 in
// docs/development/testing.md.
func TestForeignSecrets(t *testing.T) {
	t.Parallel()
	seed, interleavings := trial.Seed(t), int(trial.Number(t, "ZT_INTERLEAVINGS", 400))
	var ahead atomic.Int64
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		cfg.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	})
	documents := document("Mesh", "mesh", "mesh", "{trustDomain: shop.example, svidTTL: 60s}") + workload("shop", "web") + workload("bank", "teller") +
		document("Workload", "shop", "mail", "{serves: [{name: smtp, port: 2525, protocol: tcp, serverFirst: true}]}")
	grant := document("Grant", "shop", "mails", "{from: {workloads: [web]}, to: {services: [mail]}}")
	c.Submit(documents + grant)

	keys := &sync.Map{}
	var all []*prober
	for _, workload := range []string{"shop/web", "shop/web", "shop/mail", "bank/teller"} {
		in := c.Enrol(workload)
		p := &prober{id: in.ID, address: c.Servers[0].Addresses().Node, tls: c.ClientTLS(in.Node), keys: keys}
		p.random = rand.New(rand.NewPCG(seed, uint64(len(all))))
		namespace, name, _ := strings.Cut(workload, "/")
		p.uri = identity.WorkloadID(trustDomain, namespace, name)
		p.own = []string{xds.SVIDSecret, xds.BundleSecret}
		if workload == "shop/mail" {
			p.own = append(p.own, xds.PeersSecret("smtp"))
		}
		all = append(all, p)
	}
	done := make(chan error, len(all))
	for _, p := range all {
		for _, other := range all {
			p.names = append(p.names, other.id+"/"+xds.SVIDSecret, other.uri)
			p.others = append(p.others, other.id)
		}
		p.others = slices.DeleteFunc(p.others, func(id string) bool { return id == p.id })
		p.names = append(p.names, xds.SVIDSecret, xds.BundleSecret, xds.PeersSecret("smtp"), xds.NodeSecret, xds.ControlBundleSecret, "*")
		go func() { done <- p.run(c, interleavings/len(all)) }()
	}
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for running, edit := len(all), 0; running > 0; {
		select {
		case err := <-done:
			if err != nil {
				t.Error(err)
			}
			running--
		case <-tick.C:
			edit++
			c.Submit(documents + []string{"", grant}[edit%2])
			if ahead.Load() < int64(48*time.Hour) { // the servers' own certificates stay the same
				ahead.Add(int64(time.Minute))
			}
		}
	}
	delivered := 0
	for _, p := range all {
		delivered += p.delivered
	}
	t.Logf("%d secrets delivered in %d interleavings", delivered, interleavings)
	if delivered < interleavings/4 {
		t.Error("too few secrets were delivered for this test")
	}
	if n := c.Servers[0].Metric("zt_serve_foreign_names_total"); n < float64(interleavings)/4 {
		t.Errorf("only %v foreign names were counted, too few for this test", n)
	}
}

// prober is an instance that requests the secrets of all instances.
type prober struct {
	id, uri, address string
	tls              *tls.Config
	own              []string // the secrets that this instance may receive
	names            []string // the resource names that this instance requests
	others           []string // the other instances
	keys             *sync.Map
	random           *rand.Rand
	delivered        int
}

// run performs n interleavings, spread over several connections.
func (p *prober) run(c *cluster, n int) error {
	for n > 0 {
		conn, err := grpc.NewClient("passthrough:///"+p.address, grpc.WithTransportCredentials(credentials.NewTLS(p.tls)))
		if err != nil {
			return err
		}
		err = p.impersonate(c, conn)
		if err == nil {
			err = p.interleave(c, conn, min(n, 20))
		}
		if err = errors.Join(err, conn.Close()); err != nil {
			return fmt.Errorf("%s: %w", p.uri, err)
		}
		n -= 20
	}
	return nil
}

// impersonate opens a stream that claims to belong to another instance.
func (p *prober) impersonate(c *cluster, conn *grpc.ClientConn) error {
	other := p.others[p.random.IntN(len(p.others))]
	stream, err := adsclient.Open(c.t.Context(), conn, other)
	if err != nil {
		return err
	}
	_ = stream.Subscribe(xds.SecretType, xds.SVIDSecret) // if the stream has ended, Recv returns the reason
	if m, err := stream.Recv(); status.Code(err) != codes.PermissionDenied {
		return fmt.Errorf("as %s: received %v, %v", other, m, err)
	}
	return nil
}

// interleave sends random requests, and reads all responses after some of them.
func (p *prober) interleave(c *cluster, conn *grpc.ClientConn, steps int) error {
	stream, err := adsclient.Open(c.t.Context(), conn, p.id)
	if err != nil {
		return err
	}
	for range steps {
		for range 4 {
			switch p.random.IntN(4) {
			case 0, 1:
				err = stream.Subscribe(xds.SecretType, p.some()...)
			case 2:
				err = stream.Unsubscribe(xds.SecretType, p.some()...)
			case 3:
				err = stream.Send(&discoveryv3.DeltaDiscoveryRequest{
					TypeUrl: xds.SecretType, ResponseNonce: fmt.Sprint(p.random.IntN(10)),
					ResourceNamesSubscribe: p.some(), InitialResourceVersions: map[string]string{p.some()[0]: "x"},
				})
			}
			if err != nil {
				return err
			}
		}
		fence := fmt.Sprint("fence-", p.random.Uint64())
		if err := stream.Subscribe(xds.SecretType, fence); err != nil {
			return err
		}
		for fenced := false; !fenced; {
			m, err := stream.Recv()
			if err != nil {
				return err
			}
			for _, r := range m.GetResources() {
				if err := p.check(r); err != nil {
					return err
				}
			}
			fenced = slices.Contains(m.GetRemovedResources(), fence)
			if p.random.IntN(4) == 0 {
				err = stream.Nack(m, "no")
			} else {
				err = stream.Ack(m)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// some returns up to three random names.
func (p *prober) some() []string {
	names := make([]string, 1+p.random.IntN(3))
	for i := range names {
		names[i] = p.names[p.random.IntN(len(p.names))]
	}
	return names
}

// check returns an error if a resource belongs to another instance. A private key belongs to the first
// instance that receives it.
func (p *prober) check(r *discoveryv3.Resource) error {
	p.delivered++
	var s tlsv3.Secret
	if err := r.GetResource().UnmarshalTo(&s); err != nil {
		return err
	}
	if !slices.Contains(p.own, r.GetName()) || s.GetName() != r.GetName() {
		return fmt.Errorf("received %s with %s", r.GetName(), s.GetName())
	}
	c := s.GetTlsCertificate()
	if c == nil {
		return nil
	}
	pair, err := identity.ParseKeyPair(append(c.GetPrivateKey().GetInlineBytes(), c.GetCertificateChain().GetInlineBytes()...))
	if err != nil {
		return err
	}
	if uri, err := identity.URI(pair.Leaf()); err != nil || uri != p.uri {
		return fmt.Errorf("received the certificate of %s, %v", uri, err)
	}
	if owner, had := p.keys.LoadOrStore(string(pair.Leaf().RawSubjectPublicKeyInfo), p.id); had && owner != p.id {
		return fmt.Errorf("received the key of instance %v of the same workload", owner)
	}
	return nil
}
