package state_test

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// sampleCluster6 returns a cluster with a gateway whose login has a field of format 6.
func sampleCluster6(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "EdgeGateway", Metadata: &ztv1.Metadata{Namespace: "edge", Name: "public"},
		Spec: &ztv1.Document_EdgeGateway{EdgeGateway: &ztv1.EdgeGateway{
			Login: &ztv1.GatewayLogin{Provider: "corp", Host: "login.corp.example", Client: "edge", MaxUnchecked: durationpb.New(time.Hour)},
		}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("EdgeGateway", "edge", "public", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

// sampleURLTests returns a cluster with an Assertion that tests a URL, which is a value of format 6.
func sampleURLTests(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Assertion", Metadata: &ztv1.Metadata{Namespace: "shop", Name: "urls"},
		Spec: &ztv1.Document_Assertion{Assertion: &ztv1.Assertion{Tests: []*ztv1.Test{
			{As: &ztv1.Subject{Gateway: "edge/public"}, Request: "GET https://shop.example/admin", Want: "deny"},
		}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("Assertion", "shop", "urls", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

// sampleExposure returns a cluster with the fields of format 6 that limit what a gateway trusts and reveals.
func sampleExposure(t testing.TB) *cluster {
	c := newCluster(t)
	for _, d := range []*ztv1.Document{{
		Kind: "EdgeGateway", Metadata: &ztv1.Metadata{Namespace: "edge", Name: "public"},
		Spec: &ztv1.Document_EdgeGateway{EdgeGateway: &ztv1.EdgeGateway{Listeners: []*ztv1.GatewayListener{
			{Host: "shop.example", Certificate: "shop", ProxyProtocol: true, LoadBalancerCidrs: []string{"10.1.0.0/16"}},
		}}},
	}, {
		Kind: "Workload", Metadata: &ztv1.Metadata{Namespace: "shop", Name: "cart"},
		Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{Serves: []*ztv1.Port{
			{Name: "http", Port: 8080, Protocol: "http", Affinity: &ztv1.Affinity{Cookie: "SESSION", Opaque: true}},
		}}},
	}} {
		d.ApiVersion = "ztmesh.dev/v1alpha1"
		b, err := proto.MarshalOptions{Deterministic: true}.Marshal(d)
		if err != nil {
			t.Fatal(err)
		}
		e := c.put(doc(d.Kind, d.Metadata.Namespace, d.Metadata.Name, string(b)))
		e.GetApply().DocumentsFormat = 6
		c.must(e)
	}
	return c
}

// sampleCredentialLimits returns a cluster whose Mesh restricts the use of secrets with fields of format 6.
func sampleCredentialLimits(t testing.TB) *cluster {
	hosts := []string{"api.example"}
	return sampleMesh6(t, &ztv1.Mesh{TrustDomain: "shop.example", VaultPaths: []*ztv1.VaultPath{
		{Path: "kv/a", Namespace: "shop", Hosts: hosts, Header: &ztv1.HeaderCredential{Name: "authorization", Prefix: "Bearer "}},
		{Path: "kv/b", Namespace: "shop", Hosts: hosts, Oauth: &ztv1.OAuthCredential{TokenUrl: "https://api.example/token", ClientId: "shop"}},
		{Path: "kv/c", Namespace: "shop", Hosts: hosts, Aws: &ztv1.AWSCredential{Service: "s3", Region: "us-east-1"}},
	}})
}

// sampleProxyHolders returns a cluster whose Mesh lists the holders of the forward proxy's Credential.
func sampleProxyHolders(t testing.TB) *cluster {
	return sampleMesh6(t, &ztv1.Mesh{TrustDomain: "shop.example", ForwardProxy: &ztv1.ForwardProxy{
		Url: "http://proxy.example:3128", Credential: "proxy", Holders: &ztv1.ForwardProxyHolders{Namespaces: []string{"edge"}, Workloads: []string{"shop/web"}},
	}})
}

// sampleDestinations returns a cluster with a gateway that may connect its clients to external servers.
func sampleDestinations(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "EdgeGateway", Metadata: &ztv1.Metadata{Namespace: "edge", Name: "public"},
		Spec: &ztv1.Document_EdgeGateway{EdgeGateway: &ztv1.EdgeGateway{
			Listeners:    []*ztv1.GatewayListener{{Host: "shop.example", Certificate: "shop"}},
			Destinations: []*ztv1.GatewayDestination{{Hosts: []string{"db.example"}, Addresses: []string{"10.2.0.0/16"}, Ports: []uint32{5432}, Namespaces: []string{"shop"}}},
		}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("EdgeGateway", "edge", "public", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

// samplePortRanges returns a cluster with an external service that has a port range.
func samplePortRanges(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Service", Metadata: &ztv1.Metadata{Namespace: "shop", Name: "ftp"},
		Spec: &ztv1.Document_Service{Service: &ztv1.Service{External: &ztv1.External{Hosts: []string{"ftp.example"}, Port: 21, PortRanges: []string{"50000-50100"}}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("Service", "shop", "ftp", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

// sampleClientCertificate returns a cluster with an external service that has a client certificate.
func sampleClientCertificate(t testing.TB) *cluster {
	c, hosts := newCluster(t), []string{"api.bank.example"}
	for _, d := range []*ztv1.Document{
		{Kind: "Credential", Spec: &ztv1.Document_Credential{Credential: &ztv1.Credential{Hosts: hosts, ClientCertificate: &ztv1.ClientCertificateCredential{}}}},
		{Kind: "Service", Spec: &ztv1.Document_Service{Service: &ztv1.Service{External: &ztv1.External{Hosts: hosts, Port: 443, Tls: &ztv1.ExternalTLS{ClientCertificate: "bank"}}}}},
	} {
		d.ApiVersion, d.Metadata = "ztmesh.dev/v1alpha1", &ztv1.Metadata{Namespace: "shop", Name: "bank"}
		b, err := proto.MarshalOptions{Deterministic: true}.Marshal(d)
		if err != nil {
			t.Fatal(err)
		}
		e := c.put(doc(d.Kind, "shop", "bank", string(b)))
		e.GetApply().DocumentsFormat = 6
		c.must(e)
	}
	return c
}

// sampleMesh6 returns a cluster with a Mesh that needs format 6.
func sampleMesh6(t testing.TB, m *ztv1.Mesh) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Mesh", Metadata: &ztv1.Metadata{Namespace: "mesh", Name: "mesh"}, Spec: &ztv1.Document_Mesh{Mesh: m},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("Mesh", "mesh", "mesh", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

// sampleConsent returns a cluster with an Exception whose subject is in another namespace, which is a value of format 6.
func sampleConsent(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Exception", Metadata: &ztv1.Metadata{Namespace: "edge", Name: "lab"},
		Spec: &ztv1.Document_Exception{Exception: &ztv1.Exception{
			Finding: "reserved-address", Subject: "shop/lab", Peers: []string{"127.0.0.1/32"}, Owner: "edge", Reason: "test",
			Until: &timestamppb.Timestamp{Seconds: 4e9},
		}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("Exception", "edge", "lab", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

func addRefreshClient(id string) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_AddRefreshClient{AddRefreshClient: &logv1.RefreshClient{Id: id}}}
}

// sampleRefreshClients returns a cluster in which two servers have recorded the same client, and that has since lost
// one of its gateways.
func sampleRefreshClients(t testing.TB) *cluster {
	c := withGateways(t)
	for _, id := range []string{"second", "first", "second"} {
		c.must(addRefreshClient(id))
	}
	c.must(c.remove(key("EdgeGateway", "edge", "public")))
	return c
}

func sampleVerifiedName(t testing.TB) *cluster {
	c := withGateways(t)
	e := c.request("a", "shop/dba", anna)
	e.GetRequestAccess().Request.NameVerified = true
	c.must(e)
	return c
}

func sampleFirstIssue(t testing.TB) *cluster {
	c := withGateways(t)
	e := c.certificate(public, "wiki.corp.example")
	r := e.GetPutAcmeCertificate().Certificate
	r.FirstIssued, r.FirstNamespace = c.in(0), "wiki"
	c.must(e)
	return c
}

func TestFirstIssue(t *testing.T) {
	c := sampleFirstIssue(t)
	if r, format := c.s.ACMECertificate(public, "wiki.corp.example"), c.s.SnapshotFormat(); r.GetFirstNamespace() != "wiki" || format != 6 {
		t.Errorf("the state has the record %v and the format %d, want the namespace wiki and 6", r, format)
	}
}

func TestVerifiedName(t *testing.T) {
	c := sampleVerifiedName(t)
	if r, format := c.s.AccessRequest("a"), c.s.SnapshotFormat(); !r.GetNameVerified() || format != 6 {
		t.Errorf("the state has the request %v and the format %d, want a verified name and 6", r, format)
	}
}

func TestRefreshClients(t *testing.T) {
	c := sampleRefreshClients(t)
	older := addRefreshClient("third")
	older.Format = 5
	c.rejects("an entry of format 5", older, state.ErrInvalid)
	c.rejects("a client without an ID", addRefreshClient(""), state.ErrInvalid)
	for id, want := range map[string]bool{"first": true, "second": true, "third": false} {
		if got := c.s.HasRefreshClient(id); got != want {
			t.Errorf("HasRefreshClient(%q) returned %v, want %v", id, got, want)
		}
	}
}

// samplePodDefault returns a cluster whose Mesh sets refuseWithoutWorkload.
func samplePodDefault(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Mesh", Metadata: &ztv1.Metadata{Namespace: "mesh", Name: "mesh"},
		Spec: &ztv1.Document_Mesh{Mesh: &ztv1.Mesh{TrustDomain: "shop.example", RefuseWithoutWorkload: []string{"shop", "team-*"}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("Mesh", "mesh", "mesh", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

// sampleFurtherAddresses returns a cluster with further addresses in a Workload and in an instance.
func sampleFurtherAddresses(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Workload", Metadata: &ztv1.Metadata{Namespace: "shop", Name: "db"},
		Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{
			Addresses:       []string{"10.0.0.100", "fd00::/64"},
			AcceptAddresses: []*ztv1.AcceptedAddresses{{Workload: "bank/*", Addresses: []string{"10.8.0.0/16"}}},
		}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := sampleIntercepts(t)
	c.must(reportAddresses(&logv1.FurtherAddress{Address: "10.0.0.100"}, &logv1.FurtherAddress{Address: "fd00::2", ClosedPorts: []uint32{7000}}))
	e := c.put(doc("Workload", "shop", "db", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

// sampleInstanceCA returns a cluster with a Workload that terminates TLS.
func sampleInstanceCA(t testing.TB) *cluster {
	return sampleWorkload6(t, &ztv1.Workload{InstanceCa: &ztv1.InstanceCA{AdditionalRoots: "roots"}, TerminateTls: []string{"pay"}})
}

// sampleOAuth2ProxyHeaders returns a cluster with a Workload that expects the headers of oauth2-proxy.
func sampleOAuth2ProxyHeaders(t testing.TB) *cluster {
	return sampleWorkload6(t, &ztv1.Workload{Oauth2ProxyHeaders: "x-forwarded", Oauth2ProxyProvider: "corp"})
}

// sampleAPIHosts returns a cluster with an EdgeRoute that lists an API host.
func sampleAPIHosts(t testing.TB) *cluster {
	return sampleDocument6(t, &ztv1.Document{Kind: "EdgeRoute", Spec: &ztv1.Document_EdgeRoute{EdgeRoute: &ztv1.EdgeRoute{ApiHosts: []string{"api.example"}}}})
}

// sampleRoutes returns a cluster with a ServiceRoute, and with the fields of format 6 in an EdgeRoute and a listener.
func sampleRoutes(t testing.TB) *cluster {
	shared := &ztv1.RouteRule{
		Query: map[string]*ztv1.Strings{"v": {Values: []string{"2"}}}, To: []*ztv1.RouteBackend{{Service: "db", Subset: "canary"}}, Timeout: durationpb.New(time.Minute),
		Retry: &ztv1.RouteRetry{
			Attempts: new(uint32(3)), Statuses: []uint32{503}, GrpcStatuses: []string{"internal"}, AttemptTimeout: durationpb.New(time.Second),
			Backoff: durationpb.New(time.Millisecond), NonIdempotent: true, BudgetPercent: 10,
		},
	}
	return sampleDocument6(t, &ztv1.Document{Kind: "ServiceRoute", Spec: &ztv1.Document_ServiceRoute{ServiceRoute: &ztv1.ServiceRoute{
		Service: "db", Ports: []string{"http"}, KubernetesService: "db", Rules: []*ztv1.RouteRule{shared},
	}}}, &ztv1.Document{Kind: "EdgeRoute", Spec: &ztv1.Document_EdgeRoute{EdgeRoute: &ztv1.EdgeRoute{
		Gateways: []string{"db"}, Hosts: []string{"**.shop.example"}, Schemes: []string{"http"}, Rules: []*ztv1.RouteRule{
			{Paths: []string{"/a/**"}, Redirect: &ztv1.RouteRedirect{Prefix: "/b", Scheme: "http"}},
			{Paths: []string{"/b/**"}, Rewrite: &ztv1.RouteRewrite{Prefix: "/"}, To: shared.To},
			{Paths: []string{"/c"}, Rewrite: &ztv1.RouteRewrite{Path: "/d"}, To: shared.To},
			shared,
		},
	}}}, &ztv1.Document{Kind: "EdgeGateway", Spec: &ztv1.Document_EdgeGateway{EdgeGateway: &ztv1.EdgeGateway{
		Listeners: []*ztv1.GatewayListener{{Host: "*", Scheme: "http"}},
	}}})
}

// sampleDerived returns a cluster with the fields that the Gateway API needs.
func sampleDerived(t testing.TB) *cluster {
	derived := &ztv1.Metadata{DerivedFrom: &ztv1.DerivedFrom{Kind: "HTTPRoute", Namespace: "shop", Name: "db", Created: &timestamppb.Timestamp{Seconds: 1}, Fallback: 254}}
	return sampleDocument6(t, &ztv1.Document{Kind: "EdgeRoute", Metadata: derived, Spec: &ztv1.Document_EdgeRoute{EdgeRoute: &ztv1.EdgeRoute{
		Gateways: []string{"db"}, Hosts: []string{"shop.example"}, Rules: []*ztv1.RouteRule{
			{Name: "moved", Paths: []string{"/a"}, Redirect: &ztv1.RouteRedirect{Port: 8443}},
			{To: []*ztv1.RouteBackend{{Status: 500}, {Service: "bank/db"}}},
		},
	}}}, &ztv1.Document{Kind: "Credential", Metadata: derived, Spec: &ztv1.Document_Credential{Credential: &ztv1.Credential{
		Hosts: []string{"*"}, Certificate: &ztv1.CertificateCredential{},
		Source: &ztv1.CredentialSource{Kubernetes: &ztv1.KubernetesSecret{Cluster: "main", Namespace: "bank", Secret: "tls"}},
	}}}, &ztv1.Document{Kind: "Workload", Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{
		Serves: []*ztv1.Port{{Name: "http", Port: 80, Protocol: "http", Grpc: true}},
	}}}, &ztv1.Document{Kind: "Grant", Spec: &ztv1.Document_Grant{Grant: &ztv1.Grant{
		From: &ztv1.Caller{Gateways: []string{"edge/*"}, Anonymous: true}, To: &ztv1.Target{Services: []string{"db"}},
	}}})
}

func sampleWorkload6(t testing.TB, w *ztv1.Workload) *cluster {
	return sampleDocument6(t, &ztv1.Document{Kind: "Workload", Spec: &ztv1.Document_Workload{Workload: w}})
}

func sampleDocument6(t testing.TB, docs ...*ztv1.Document) *cluster {
	c := sampleIntercepts(t)
	for _, d := range docs {
		d.ApiVersion, d.Metadata = "ztmesh.dev/v1alpha1", &ztv1.Metadata{Namespace: "shop", Name: "db", DerivedFrom: d.GetMetadata().GetDerivedFrom()}
		b, err := proto.MarshalOptions{Deterministic: true}.Marshal(d)
		if err != nil {
			t.Fatal(err)
		}
		e := c.put(doc(d.Kind, "shop", "db", string(b)))
		e.GetApply().DocumentsFormat = 6
		c.must(e)
	}
	return c
}

func reportAddresses(addresses ...*logv1.FurtherAddress) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "i", FurtherAddresses: &logv1.FurtherAddresses{Addresses: addresses}}}}
}

// TestFurtherAddresses checks that only an entry of format 6 changes an instance's further addresses.
func TestFurtherAddresses(t *testing.T) {
	c := sampleFurtherAddresses(t)
	count := func() int {
		i, _ := c.s.Instance("i")
		return len(i.GetFurtherAddresses())
	}
	if c.must(intercepts("i", true)); count() != 2 {
		t.Errorf("an entry without further addresses left %d of them, want 2", count())
	}
	if format := state.FormatOf(reportAddresses()); format != 6 {
		t.Errorf("an entry that removes the addresses has format %d, want 6", format)
	}
	if c.must(reportAddresses()); count() != 0 {
		t.Errorf("an empty list left %d addresses", count())
	}
}

// sampleJoining returns a cluster with an instance that is joining, and one that has joined.
func sampleJoining(t testing.TB) *cluster {
	c := sampleCluster4(t)
	for _, id := range []string{"joining", "joined"} {
		c.must(c.token(id, "shop/web"))
		e := redeem(id, id, "shop/web")
		e.GetRedeem().Instance.Joining = true
		c.must(e)
		c.must(intercepts(id, true))
	}
	c.must(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "joined", Joined: true}}})
	return c
}

func TestJoining(t *testing.T) {
	c := sampleJoining(t)
	for id, want := range map[string]bool{"joining": true, "joined": false} {
		if i, _ := c.s.Instance(id); i.GetJoining() != want {
			t.Errorf("instance %s: got joining = %t", id, !want)
		}
	}
}

// sampleInstanceNames returns a cluster with an instance that enrolled with a name, and one that was renamed.
func sampleInstanceNames(t testing.TB) *cluster {
	c := sampleCluster4(t)
	for _, id := range []string{"named", "renamed"} {
		c.must(c.token(id, "shop/web"))
		e := redeem(id, id, "shop/web")
		e.GetRedeem().Instance.Name = "web-1"
		c.must(e)
		c.must(intercepts(id, true))
	}
	c.must(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "renamed", Name: "web-2"}}})
	return c
}

func TestInstanceNames(t *testing.T) {
	c := sampleInstanceNames(t)
	for id, want := range map[string]string{"named": "web-1", "renamed": "web-2"} {
		if i, _ := c.s.Instance(id); state.InstanceName(i) != want {
			t.Errorf("instance %s: got the name %q, want %q", id, state.InstanceName(i), want)
		}
	}
}

// sampleSubsets returns a cluster with instances that enrolled in a subset, and then kept, changed or left it.
func sampleSubsets(t testing.TB) *cluster {
	c := sampleCluster4(t)
	for _, id := range []string{"kept", "changed", "left"} {
		c.must(c.token(id, "shop/web"))
		e := redeem(id, id, "shop/web")
		e.GetRedeem().Instance.Subset = "canary"
		c.must(e)
	}
	for _, place := range []*logv1.Place{{Instance: "kept", Zone: "north"}, {Instance: "changed", Subset: new("blue")}, {Instance: "left", Subset: new("")}} {
		c.must(&logv1.Entry{Op: &logv1.Entry_Place{Place: place}})
	}
	return c
}

func TestSubsets(t *testing.T) {
	c := sampleSubsets(t)
	instances := map[string]*logv1.Instance{"pod": {Pod: &logv1.Pod{Services: []string{"blue", "canary"}}}}
	for _, id := range []string{"kept", "changed", "left"} {
		instances[id], _ = c.s.Instance(id)
	}
	for id, want := range map[string]string{"kept": "[canary]", "changed": "[blue]", "left": "", "pod": "[blue][canary]"} {
		got := ""
		for _, subset := range []string{"", "blue", "canary"} {
			if state.InSubset(instances[id], subset) {
				got += "[" + subset + "]"
			}
		}
		if got != want {
			t.Errorf("instance %s: got the subsets %q, want %q", id, got, want)
		}
	}
}

// meshWithGateways returns a Mesh that has a network with a gateway for each name.
func meshWithGateways(t testing.TB, c *cluster, names ...string) *logv1.Entry {
	m := &ztv1.Mesh{TrustDomain: "shop.example"}
	for _, name := range names {
		m.Networks = append(m.Networks, &ztv1.Network{Name: name, Cidrs: []string{"10.0.0.0/24"}, Gateway: &ztv1.NetworkGateway{Addresses: []string{"192.0.2.1:15443"}}})
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Mesh", Metadata: &ztv1.Metadata{Namespace: "mesh", Name: "mesh"}, Spec: &ztv1.Document_Mesh{Mesh: m},
	})
	if err != nil {
		t.Fatal(err)
	}
	e := c.put(doc("Mesh", "mesh", "mesh", string(b)))
	e.GetApply().DocumentsFormat = 6
	return e
}

// sampleNetworks returns a cluster with a network gateway that has drained, and two instances that it has vouched for.
func sampleNetworks(t testing.TB) *cluster {
	c := sampleCluster4(t)
	c.must(meshWithGateways(t, c, "site"))
	op := &logv1.Endpoints{Drained: []string{"gateway"}}
	for _, i := range [][3]string{{"gateway", "mesh/site", ""}, {"vouched", "shop/web", "site"}, {"moved", "shop/web", ""}} {
		c.must(c.token(i[0], i[1]))
		e := redeem(i[0], i[0], i[1])
		e.GetRedeem().Instance.Network = i[2]
		c.must(e)
		op.Confirmed = append(op.Confirmed, &logv1.ConfirmedPorts{Instance: i[0], Address: e.GetRedeem().Instance.Address, Ports: []uint32{8080}})
	}
	c.must(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: op}})
	c.must(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "moved", Network: new("site")}}})
	c.must(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "gateway", ProvenAddress: "192.0.2.7"}}})
	return c
}

// sampleFormerNetwork returns a cluster with an instance that has left its network.
func sampleFormerNetwork(t testing.TB) *cluster {
	c := sampleNetworks(t)
	c.must(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "vouched", ProvenAddress: "10.0.0.5"}}})
	c.must(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "vouched", ProvenAddress: "192.0.2.9", Network: new("")}}})
	return c
}

func TestFormerNetwork(t *testing.T) {
	c := sampleFormerNetwork(t)
	if i, _ := c.s.Instance("vouched"); i.GetFormerNetwork() != "site" || i.GetFormerAddress() != "10.0.0.5" {
		t.Errorf("an instance that has left its network is stored as %v", i)
	}
	c.must(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "vouched", ProvenAddress: "10.0.0.6", Network: new("site")}}})
	if i, _ := c.s.Instance("vouched"); i.GetFormerNetwork()+i.GetFormerAddress() != "" {
		t.Errorf("an instance that has returned to its network is stored as %v", i)
	}
}

func TestNetworks(t *testing.T) {
	c := sampleNetworks(t)
	c.must(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{
		Confirmed: []*logv1.ConfirmedPorts{{Instance: "moved", Address: "192.0.2.99", Ports: []uint32{22}}}, // an earlier address
	}}})
	for id, want := range map[string]int{"gateway": 1, "vouched": 1, "moved": 0} {
		if i, _ := c.s.Instance(id); len(i.GetConfirmedPorts()) != want || (i.GetDrainedAt() != nil) != (id == "gateway") {
			t.Errorf("instance %s has the confirmed ports %v and the drain %v, want %d ports", id, i.GetConfirmedPorts(), i.GetDrainedAt(), want)
		}
	}
	c.must(meshWithGateways(t, c, "other"))
	if i, ok := c.s.Instance("gateway"); ok {
		t.Errorf("the gateway of a removed network still has the instance %v", i)
	}
}
