package controlplane_test

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// TestTokenRace covers the race that SPIRE 1.14.6 fixed. Many clients use the same join token concurrently,
// and only one instance enrolls.
func TestTokenRace(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	token := c.Token("shop/web")
	node := c.node(c.Servers[0], nil)
	ctx := c.ctx()
	reqs := make([]*ztv1.EnrolRequest, 200)
	for i := range reqs {
		_, reqs[i] = c.enrolment(token, "shop/web")
	}
	var won atomic.Int32
	var wg sync.WaitGroup
	for _, req := range reqs {
		wg.Go(func() {
			switch err := enrolled(ctx, node, req); status.Code(err) {
			case codes.OK:
				won.Add(1)
			case codes.PermissionDenied:
			default:
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if won.Load() != 1 {
		t.Errorf("%d enrolments succeeded with one token", won.Load())
	}
	resp, err := c.Admin().GetStatus(c.ctx(), &ztv1.GetStatusRequest{})
	c.check(err)
	if len(resp.Proxies) != 1 {
		t.Errorf("%d instances enrolled with one token", len(resp.Proxies))
	}
	if n := c.Servers[0].Metric("zt_api_refused_tokens_total"); n != 199 {
		t.Errorf("%v tokens counted as refused, want 199", n)
	}
}

// enrolled enrolls an instance, and retries while the server is rate-limiting enrollments.
func enrolled(ctx context.Context, node ztv1.NodeServiceClient, req *ztv1.EnrolRequest) error {
	for {
		if _, err := node.Enrol(ctx, req); status.Code(err) != codes.ResourceExhausted {
			return err
		}
	}
}

// TestBadTokens checks that every invalid join token gets the same response, is counted, and does not consume
// a valid token.
func TestBadTokens(t *testing.T) {
	t.Parallel()
	var ahead atomic.Int64
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		cfg.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	})
	c.Submit(shop)
	node := c.node(c.Servers[0], nil)
	create := func(req *ztv1.CreateTokenRequest) string {
		resp, err := c.Admin().CreateToken(c.ctx(), req)
		c.check(err)
		return resp.Token
	}
	good, serverToken := c.Token("shop/web"), c.Token("")
	expired := create(&ztv1.CreateTokenRequest{Workload: "shop/web", Ttl: durationpb.New(time.Minute)})
	used := c.Token("shop/web")
	_, req := c.enrolment(used, "shop/web")
	_, err := node.Enrol(c.ctx(), req)
	c.check(err)
	ahead.Store(int64(2 * time.Minute))

	other := newCluster(t, 1, nil)
	other.Submit(shop)
	foreign := other.Token("shop/web")
	last := good[len("zt1.0123"):]
	wrong := good[:len("zt1.0123")] + flip(last[:1]) + last[1:]

	refusals := 0.0
	for what, tt := range map[string]struct{ token, workload string }{
		"empty shape": {"zt1", "shop/web"}, "garbage": {"zt1.a.b.c", "shop/web"}, "wrong": {wrong, "shop/web"},
		"expired": {expired, "shop/web"}, "used": {used, "shop/web"}, "of another cluster": {foreign, "shop/web"},
		"for another workload": {good, "shop/orders"}, "for an unknown workload": {good, "shop/ghost"},
		"for a server": {serverToken, "shop/web"},
	} {
		_, req := c.enrolment(tt.token, tt.workload)
		_, err := node.Enrol(c.ctx(), req)
		if got := c.refused(codes.PermissionDenied, err); got != "token refused" {
			t.Errorf("%s: %q", what, got)
		}
		if got := status.Convert(err).Proto(); !proto.Equal(got, errinfo.TokenRejected.Status("token refused").Proto()) {
			t.Errorf("%s: got %v, want only the reason that every rejected token gets", what, got)
		}
		refusals++
	}
	_, csr := c.NewCSR()
	for what, token := range map[string]string{"garbage": "x", "of a workload": good, "wrong": flip(serverToken[4:5])} {
		_, err := node.EnrolServer(c.ctx(), &ztv1.EnrolServerRequest{Token: token, Server: mesh.NewID(), IntermediateCsr: csr, Format: state.Format})
		if got := c.refused(codes.PermissionDenied, err); got != "token refused" {
			t.Errorf("a server with a token, %s: %q", what, got)
		}
		refusals++
	}
	if n := c.Servers[0].Metric("zt_api_refused_tokens_total"); n != refusals {
		t.Errorf("%v tokens counted as refused, want %v", n, refusals)
	}

	// The valid tokens can still be used.
	_, req = c.enrolment(good, "shop/web")
	_, err = node.Enrol(c.ctx(), req)
	c.check(err)
	_, err = node.EnrolServer(c.ctx(), &ztv1.EnrolServerRequest{Token: serverToken, Server: mesh.NewID(), IntermediateCsr: csr, Format: state.Format})
	c.check(err)
}

func flip(s string) string {
	if s == "a" {
		return "b"
	}
	return "a"
}

// TestEnrolmentSaysNothingButItsKey covers CVE-2022-40716 and CVE-2021-27098. It checks that only the public
// key is used from a CSR, that a CSR for another name is rejected, and that an instance is registered with
// its connection's source address.
func TestEnrolmentSaysNothingButItsKey(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	node := c.node(c.Servers[0], nil)
	key, _ := c.NewCSR()
	admin, err := url.Parse("spiffe://control." + trustDomain + "/admin/admin")
	c.check(err)
	orders, err := url.Parse("spiffe://" + trustDomain + "/ns/shop/sa/orders")
	c.check(err)
	request := func(r *x509.CertificateRequest) []byte {
		der, err := x509.CreateCertificateRequest(rand.Reader, r, key)
		c.check(err)
		return der
	}
	greedy := request(&x509.CertificateRequest{
		Subject:         pkix.Name{CommonName: "admin", Organization: []string{"system:masters"}},
		ExtraExtensions: []pkix.Extension{{Id: []int{2, 5, 29, 19}, Critical: true, Value: []byte{0x30, 3, 1, 1, 0xff}}}, // a CA
	})
	_, req := c.enrolment(c.Token("shop/web"), "shop/web")
	req.NodeCsr, req.SvidCsr = greedy, greedy
	resp, err := node.Enrol(c.ctx(), req)
	c.check(err)
	for _, tt := range []struct {
		chain [][]byte
		uri   string
	}{
		{resp.Certificates.NodeChain, "spiffe://control." + trustDomain + "/node/" + req.Instance},
		{resp.Certificates.SvidChain, "spiffe://" + trustDomain + "/ns/shop/sa/web"},
	} {
		leaf := c.NewKeyPair(key, tt.chain).Leaf()
		if len(leaf.URIs) != 1 || leaf.URIs[0].String() != tt.uri {
			t.Errorf("signed for %v, want %s", leaf.URIs, tt.uri)
		}
		if len(leaf.DNSNames)+len(leaf.IPAddresses)+len(leaf.EmailAddresses) != 0 || leaf.IsCA || leaf.Subject.CommonName == "admin" {
			t.Errorf("the certificate has names from the request: %v %v %v %v", leaf.DNSNames, leaf.IPAddresses, leaf.EmailAddresses, leaf.Subject)
		}
	}
	// The same applies to an admin's CSR.
	added, err := c.Admin().AddAdmin(c.ctx(), &ztv1.AddAdminRequest{Name: "bob", Role: "viewer", Csr: greedy})
	c.check(err)
	if leaf := c.NewKeyPair(key, added.Chain).Leaf(); len(leaf.URIs) != 1 || leaf.URIs[0].String() != "spiffe://control."+trustDomain+"/admin/bob" {
		t.Errorf("signed for %v", leaf.URIs)
	}

	token := c.Token("shop/web")
	for what, tt := range map[string]struct {
		code   codes.Code
		change func(*ztv1.EnrolRequest)
	}{
		"another address":   {codes.PermissionDenied, func(r *ztv1.EnrolRequest) { r.Address = "192.0.2.9" }},
		"any address":       {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.Address = "0.0.0.0" }},
		"a host name":       {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.Address = "localhost" }},
		"a zone":            {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.Address = "fe80::1%eth0" }},
		"egress elsewhere":  {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.EgressAddress = "10.0.0.1" }},
		"egress everywhere": {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.EgressAddress = "0.0.0.0" }},
		"egress by name":    {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.EgressAddress = "localhost" }},
		"a broken request":  {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.NodeCsr = []byte{0x30, 0x80} }},
		"a changed request": {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.NodeCsr[len(r.NodeCsr)-1] ^= 1 }},
		"a request for two names": {codes.InvalidArgument, func(r *ztv1.EnrolRequest) {
			r.NodeCsr = request(&x509.CertificateRequest{URIs: []*url.URL{admin, orders}})
		}},
		"a request for a host": {codes.InvalidArgument, func(r *ztv1.EnrolRequest) {
			r.SvidCsr = request(&x509.CertificateRequest{DNSNames: []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}})
		}},
		"a broken workload request":      {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.SvidCsr = []byte("x") }},
		"an invalid instance id":         {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.Instance = "../../admin" }},
		"a workload without a namespace": {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.Workload = "web" }},
		"a request of 8 KiB":             {codes.InvalidArgument, func(r *ztv1.EnrolRequest) { r.NodeCsr = make([]byte, 8193) }},
	} {
		_, req := c.enrolment(token, "shop/web")
		tt.change(req)
		_, err := node.Enrol(c.ctx(), req)
		if status.Code(err) != tt.code {
			t.Errorf("%s: %v, want %v", what, err, tt.code)
		}
	}
	// The join token is still valid, but cannot be used to enroll under another workload's name.
	_, req = c.enrolment(token, "shop/web")
	req.NodeCsr, req.SvidCsr = request(&x509.CertificateRequest{}), request(&x509.CertificateRequest{URIs: []*url.URL{orders}})
	_, err = node.Enrol(c.ctx(), req)
	c.refused(codes.InvalidArgument, err)
	web, err := url.Parse("spiffe://" + trustDomain + "/ns/shop/sa/web")
	c.check(err)
	req.SvidCsr = request(&x509.CertificateRequest{URIs: []*url.URL{web}})
	_, err = node.Enrol(c.ctx(), req)
	c.check(err)
}

// TestEnrolAgain checks that an instance that lost the response can enroll again with the same key and
// workload, and that no other client can.
func TestEnrolAgain(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	node := c.node(c.Servers[0], nil)
	_, req := c.enrolment(c.Token("shop/web"), "shop/web")
	first, err := node.Enrol(c.ctx(), req)
	c.check(err)
	again, err := node.Enrol(c.ctx(), req)
	c.check(err)
	if again.Instance != first.Instance || again.Address != first.Address {
		t.Errorf("%v, then %v", first, again)
	}
	_, other := c.NewCSR()
	for what, change := range map[string]func(*ztv1.EnrolRequest){
		"another key":                func(r *ztv1.EnrolRequest) { r.NodeCsr = other },
		"an additional workload key": func(r *ztv1.EnrolRequest) { r.SvidCsr = other },
		"another workload":           func(r *ztv1.EnrolRequest) { r.Workload = "shop/orders" },
		"another instance":           func(r *ztv1.EnrolRequest) { r.Instance = mesh.NewID() },
	} {
		r := &ztv1.EnrolRequest{Token: req.Token, Workload: req.Workload, Instance: req.Instance, NodeCsr: req.NodeCsr}
		change(r)
		_, err := node.Enrol(c.ctx(), r)
		if status.Code(err) != codes.PermissionDenied || status.Convert(err).Message() != "token refused" {
			t.Errorf("%s: %v", what, err)
		}
	}
	// A deregistered instance cannot enroll again.
	_, err = c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: first.Instance})
	c.check(err)
	_, err = node.Enrol(c.ctx(), req)
	c.refused(codes.PermissionDenied, err)
}

// TestCopyOfAnInstance checks that no server lets a second machine with an instance's credentials change the
// instance or open its xDS stream, both before and after the leader fails. The machines send no session, like
// older agents and agentless proxies.
func TestCopyOfAnInstance(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.Submit(shop)
	in, elsewhere, leader := c.Enrol("shop/orders"), c.Loopback(), c.Leader()
	followers := c.Others(leader)
	connect := func(s *mesh.Server, from string) error {
		stream, err := adsclient.Open(t.Context(), s.Dial(from, in.Node), in.ID)
		if err == nil {
			_ = stream.Subscribe(xds.ClusterType) // Recv returns the error
			_, err = stream.Recv()
		}
		return err
	}
	c.Until("the original connects", func() bool { return connect(followers[0], in.Address) == nil })
	c.Until("the leader knows the original", func() bool { return c.Proxy(in.ID).GetConnected() })
	tryEverything := func(s *mesh.Server) {
		t.Helper()
		node := ztv1.NewNodeServiceClient(s.Dial(elsewhere, in.Node))
		_, csr := c.NewCSR()
		for name, call := range map[string]func() error{
			"Place":      func() error { return errorOf(node.Place(c.ctx(), &ztv1.PlaceRequest{Address: elsewhere})) },
			"Renew":      func() error { return errorOf(node.Renew(c.ctx(), &ztv1.RenewRequest{NodeCsr: csr})) },
			"Leave":      func() error { return errorOf(node.Leave(c.ctx(), &ztv1.LeaveRequest{})) },
			"Deregister": func() error { return errorOf(node.Deregister(c.ctx(), &ztv1.DeregisterRequest{})) },
		} {
			c.Until(name+" is rejected", func() bool {
				err := call()
				if err == nil {
					t.Fatalf("the copy may call %s", name)
				}
				return status.Code(err) == codes.Aborted
			})
		}
		c.Until("the copy's xDS stream is rejected", func() bool { return status.Code(connect(s, elsewhere)) == codes.Aborted })
		c.Until("the status reports the conflict", func() bool {
			resp, _ := c.Admin().GetStatus(c.ctx(), &ztv1.GetStatusRequest{})
			return slices.ContainsFunc(resp.GetWarnings(), func(w *ztv1.Warning) bool {
				return w.Code == "instance-conflict" && w.Subject == in.ID && strings.Contains(w.Message, elsewhere)
			})
		})
	}
	tryEverything(followers[1])
	leader.Stop()
	tryEverything(followers[1])
	if p := c.Proxy(in.ID); p.Address != in.Address || !p.Connected || p.Withdrawn || p.Server != followers[0].ID() {
		t.Errorf("the original is now %v", p)
	}
	c.Until("the original renews", func() bool { return in.Renew(followers[1]) == nil })
}

func errorOf[T any](_ T, err error) error { return err }

// TestEnrollAgainElsewhere checks that a machine whose address changed after it lost the enrollment response can
// complete the enrollment.
func TestEnrollAgainElsewhere(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	_, req := c.enrolment(c.Token("shop/web"), "shop/web")
	for _, from := range []string{c.Loopback(), c.Loopback()} {
		resp, err := ztv1.NewNodeServiceClient(c.Servers[0].Dial(from, nil)).Enrol(c.ctx(), req)
		c.check(err)
		if registered := c.Proxy(req.Instance).Address; resp.Address != from || registered != from {
			t.Errorf("enrolled from %s, but the response has %s and the status has %s", from, resp.Address, registered)
		}
	}
}

// TestInterceptionIsRegistered checks that an agent reports whether it intercepts traffic, both at enrollment
// and later, and that a request that omits this field leaves the stored value unchanged.
func TestInterceptionIsRegistered(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	key, req := c.enrolment(c.Token("shop/web"), "shop/web")
	req.Intercepts = true
	enrolled, err := c.node(c.Servers[0], nil).Enrol(c.ctx(), req)
	c.check(err)
	if !enrolled.Intercepts {
		t.Error("the enrolment was not registered as intercepting")
	}
	node := c.node(c.Servers[0], c.NewKeyPair(key, enrolled.Certificates.NodeChain))
	yes, no := true, false
	for _, tt := range []struct {
		says *bool
		want bool
	}{{nil, true}, {&no, false}, {nil, false}, {&yes, true}} {
		placed, err := node.Place(c.ctx(), &ztv1.PlaceRequest{Intercepts: tt.says})
		c.check(err)
		if placed.Intercepts != tt.want {
			t.Errorf("placed: %v, want %v", placed, tt.want)
		}
	}
}
