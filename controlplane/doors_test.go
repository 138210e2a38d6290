package controlplane_test

import (
	"context"
	"crypto/x509"
	"errors"
	"io"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/ztmesh/ztmesh/controlplane/internal/claims"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
)

// The callers that each method accepts, by port. A method without a row fails the test.
var (
	anyone  = []string{"nobody", "admin", "editor", "viewer", "unknown admin", "node", "deregistered node", "server", "removed server"}
	admins  = []string{"admin"}
	editors = []string{"admin", "editor"}
	viewers = []string{"admin", "editor", "viewer"}
	nodes   = []string{"node"}
	peers   = []string{"server"}
	none    = []string{}
)

var rights = map[string]struct{ admin, node, cluster []string }{
	"AdminService/Apply":              {admin: editors},
	"AdminService/GetDocument":        {admin: viewers},
	"AdminService/ListDocuments":      {admin: viewers},
	"AdminService/WatchDocuments":     {admin: viewers},
	"AdminService/ListRevisions":      {admin: viewers},
	"AdminService/Rollback":           {admin: editors},
	"AdminService/GetStatus":          {admin: viewers},
	"AdminService/WatchReceipt":       {admin: viewers},
	"AdminService/Can":                {admin: viewers},
	"AdminService/Why":                {admin: viewers},
	"AdminService/WhoCan":             {admin: viewers},
	"AdminService/WhatCan":            {admin: viewers},
	"AdminService/CreateToken":        {admin: editors},
	"AdminService/ListTokens":         {admin: viewers},
	"AdminService/DeleteToken":        {admin: editors},
	"AdminService/DeregisterInstance": {admin: editors},
	"AdminService/ListMembers":        {admin: viewers},
	"AdminService/RemoveMember":       {admin: admins},
	"AdminService/PromoteMember":      {admin: admins},
	"AdminService/DemoteMember":       {admin: admins},
	"AdminService/TransferLeadership": {admin: admins},
	"AdminService/ListAdmins":         {admin: viewers},
	"AdminService/AddAdmin":           {admin: admins},
	"AdminService/RemoveAdmin":        {admin: admins},
	"AdminService/ListLogins":         {admin: anyone, cluster: peers},
	"AdminService/Login":              {admin: anyone, cluster: peers}, // the login token authorizes the caller
	"AdminService/Logout":             {admin: viewers},
	"AdminService/Block":              {admin: editors},
	"AdminService/Unblock":            {admin: editors},
	"AdminService/GetShadow":          {admin: viewers},
	"AdminService/ListDenied":         {admin: viewers},
	"AdminService/ListDecisions":      {admin: viewers},
	"AdminService/GetTraffic":         {admin: viewers},
	"AdminService/ListPlaintext":      {admin: viewers},
	"AdminService/EndShadow":          {admin: editors},
	"AdminService/Backup":             {admin: admins},
	"AdminService/ListAudit":          {admin: viewers},
	"AdminService/ReadAudit":          {admin: viewers},
	"AdminService/ReadJournal":        {admin: admins},
	"AdminService/AcceptJournal":      {admin: admins},
	"AdminService/ReadRefusals":       {admin: viewers},
	"AdminService/GetServerInfo":      {admin: viewers},
	"AdminService/GetBudget":          {admin: viewers},
	"AdminService/ListExposedPorts":   {admin: viewers},
	"AdminService/SetCredential":      {admin: editors},
	"AdminService/UnsetCredential":    {admin: editors},
	"AdminService/ListCredentials":    {admin: viewers},
	"AdminService/ListSessions":       {admin: viewers},
	"AdminService/EndSessions":        {admin: editors},
	"AdminService/ListAccessRequests": {admin: viewers},
	"AdminService/RevokeAccess":       {admin: editors},
	"AdminService/GetKeys":            {admin: viewers},
	"AdminService/GetCA":              {admin: viewers},
	"AdminService/ChangeCA":           {admin: admins},
	"AdminService/RenewIntermediate":  {admin: admins},
	"AdminService/RenewAdmin":         {admin: viewers},
	"AdminService/GetPublished":       {admin: viewers},
	"AdminService/RotateKey":          {admin: admins},
	"AdminService/DropKey":            {admin: admins},

	// The join token authorizes the caller. Servers may forward these calls.
	"NodeService/Enrol":         {node: anyone, cluster: peers},
	"NodeService/EnrolServer":   {node: anyone, cluster: peers},
	"NodeService/Return":        {node: anyone, cluster: peers},
	"NodeService/FindWorkload":  {node: anyone, cluster: peers},
	"NodeService/Renew":         {node: nodes},
	"NodeService/IssueJWT":      {node: nodes},
	"NodeService/GetTrust":      {node: nodes},
	"NodeService/Authorize":     {node: nodes},
	"NodeService/Place":         {node: []string{"node"}},
	"NodeService/Leave":         {node: []string{"node"}},
	"NodeService/Confirm":       {node: nodes},
	"NodeService/ReportTraffic": {node: nodes},
	"NodeService/Deregister":    {node: []string{"node", "deregistered node"}}, // a repeated call returns NotFound

	"NodeService/WatchCredentials":      {node: nodes},
	"PeerService/ListCredentialHolders": {cluster: peers},
	"PeerService/StoreCredential":       {cluster: peers},

	"LeaseService/HoldLeases": {node: nodes},

	// Only the instances of a gateway may call these methods, and the test has none.
	"LoginService/BeginLogin":    {node: none},
	"LoginService/RelayCode":     {node: none},
	"LoginService/RedeemTicket":  {node: none},
	"LoginService/DescribeLogin": {node: none},
	"LoginService/ExchangeToken": {node: none},
	"LoginService/EndLogin":      {node: none},
	"LoginService/SignOut":       {node: none},
	"LoginService/ReceiveLogout": {node: none},

	"AccessService/RequestAccess": {node: none},
	"AccessService/DecideAccess":  {node: none},
	"AccessService/ListAccess":    {node: none},

	"SessionPeerService/FindSessions":   {cluster: peers},
	"SessionPeerService/GetLoginHealth": {cluster: peers},
	"SessionPeerService/ShareChecks":    {cluster: peers},

	"EdgePeerService/CommitEntry": {cluster: peers},

	"PeerService/Announce":           {cluster: peers},
	"PeerService/Reseed":             {cluster: peers},
	"PeerService/WatchProxies":       {cluster: peers},
	"PeerService/GetReading":         {cluster: peers},
	"PeerService/ListHostSockets":    {cluster: peers},
	"PeerService/ListLifetimes":      {cluster: peers},
	"PeerService/ListDifferences":    {cluster: peers},
	"PeerService/ListDenials":        {cluster: peers},
	"PeerService/ReadDecisions":      {cluster: peers},
	"PeerService/ReadTraffic":        {cluster: peers},
	"PeerService/ListPlaintextCalls": {cluster: peers},
	"PeerService/RecordAccess":       {cluster: peers},
	"PeerService/FetchAudit":         {cluster: peers},
	"PeerService/AnchorJournal":      {cluster: peers},
	"PeerService/PublishJWTKeys":     {cluster: peers},
	"PeerService/GetReport":          {cluster: peers},
	"PeerService/GetKeyReport":       {cluster: peers},
	"PeerService/GetIntermediate":    {cluster: peers},
	"PeerService/TakeKey":            {cluster: peers}, // accepted only from the leader, whose credential the test uses
	"PeerService/ForgetKey":          {cluster: peers},

	"AggregatedDiscoveryService/DeltaAggregatedResources":  {node: nodes},
	"AggregatedDiscoveryService/StreamAggregatedResources": {node: none}, // delta only

	"AccessLogService/StreamAccessLogs": {node: nodes},
	"LogsService/Export":                {node: nodes},
	"MetricsService/Export":             {node: nodes},
}

// harmlessRequest returns a request that can pass authorization but changes nothing. A nil result means an
// empty request.
func harmlessRequest(name string, self string, pair *identity.KeyPair) proto.Message {
	switch name {
	case "AdminService/WatchDocuments":
		return &ztv1.WatchDocumentsRequest{FromRevision: 1} // a revision that is not retained
	case "AdminService/WatchReceipt":
		return &ztv1.WatchReceiptRequest{Revision: 1} // a revision that is not retained
	case "NodeService/IssueJWT":
		return &ztv1.IssueJWTRequest{Audiences: []string{"cloud"}}
	case "NodeService/Authorize":
		return &ztv1.AuthorizeRequest{Caller: "spiffe://shop.example/ns/shop/sa/web", Port: 8080}
	case "PeerService/Announce":
		return &ztv1.AnnounceRequest{Server: &ztv1.Server{Id: self}} // without addresses
	case "AggregatedDiscoveryService/DeltaAggregatedResources":
		id := "nobody"
		if pair != nil {
			id = path.Base(pair.Leaf().URIs[0].Path)
		}
		return &discoveryv3.DeltaDiscoveryRequest{Node: &corev3.Node{Id: id}, TypeUrl: "type.googleapis.com/none"}
	}
	return nil
}

// TestEveryMethodByEveryCredential covers CVE-2026-53714. It calls every method of every service on every
// port with each kind of credential, and compares the results with the rights table.
func TestEveryMethodByEveryCredential(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	c.Submit(shop)
	shown := credentialsOf(c)
	a := c.Servers[0].Addresses()
	// A TLS handshake for each of the thousands of calls would take most of the time. A rejected connection would
	// repeat its error without asking the server, so only a connection that is still open is used again.
	conns := map[[2]any]*grpc.ClientConn{}
	connect := func(address string, pair *identity.KeyPair) *grpc.ClientConn {
		key := [2]any{address, pair}
		if conn := conns[key]; conn != nil {
			if conn.GetState() == connectivity.Ready {
				return conn
			}
			conn.Close()
		}
		conns[key] = c.Dial(address, pair)
		return conns[key]
	}
	seen := map[string]bool{}
	for name, m := range allMethods(t) {
		seen[name] = true
		row, ok := rights[name]
		if !ok {
			t.Errorf("%s has no row", name)
			continue
		}
		for port, p := range map[string]struct {
			address string
			allowed []string
		}{"admin": {a.Admin, row.admin}, "node": {a.Node, row.node}, "cluster": {a.Cluster, row.cluster}} {
			for who, pair := range shown {
				if name == "NodeService/Deregister" && who == "node" {
					_, fresh := c.enrol("shop/web")
					pair = func() *identity.KeyPair { return fresh }
				}
				shows := pair()
				err := invoke(c, connect(p.address, shows), m, harmlessRequest(name, c.Servers[0].ID(), shows))
				want := slices.Contains(p.allowed, who)
				if got := authorized(err); got != want {
					t.Errorf("%s port, %s, by %s: authorized %v, want %v (%v)", port, name, who, got, want, err)
				}
				if status.Code(err) == codes.Internal {
					t.Errorf("%s port, %s, by %s: %v", port, name, who, err)
				}
			}
		}
	}
	for name := range rights {
		if !seen[name] {
			t.Errorf("row %s: no such method", name)
		}
	}
}

// credentialsOf returns a credential of each kind.
func credentialsOf(c *cluster) map[string]func() *identity.KeyPair {
	c.t.Helper()
	always := func(p *identity.KeyPair) func() *identity.KeyPair { return func() *identity.KeyPair { return p } }
	unknown := c.addAdmin("gone", "admin")
	c.removeAdmin("gone")
	_, node := c.enrol("shop/web")
	id, deregistered := c.enrol("shop/web")
	_, err := c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: id})
	c.check(err)
	foreign, err := identity.NewRoot(trustDomain, identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }})
	c.check(err)
	key, err := identity.NewKey()
	c.check(err)
	chain, err := foreign.IssueAdmin(key.Public(), "admin") // the name of an existing admin
	c.check(err)
	stranger, err := identity.NewKeyPair(key, chain)
	c.check(err)
	other := c.Servers[1]
	removed := c.identityOf(other)
	c.remove(other)
	if err := other.WaitExit(); !errors.Is(err, store.ErrRemoved) {
		c.t.Errorf("a removed server ends with %v", err)
	}
	return map[string]func() *identity.KeyPair{
		"nobody":            always(nil),
		"foreign root":      always(stranger),
		"admin":             always(c.AdminPair()),
		"editor":            always(c.addAdmin("ed", "editor", "shop")),
		"viewer":            always(c.addAdmin("vi", "viewer")),
		"unknown admin":     always(unknown),
		"node":              always(node),
		"deregistered node": always(deregistered),
		"server":            always(c.identityOf(c.Servers[0])),
		"removed server":    always(removed),
	}
}

// allMethods returns the methods of every service of the servers, by short name.
func allMethods(t *testing.T) map[string]protoreflect.MethodDescriptor {
	t.Helper()
	out := map[string]protoreflect.MethodDescriptor{}
	add := func(s protoreflect.ServiceDescriptor) {
		for i := range s.Methods().Len() {
			m := s.Methods().Get(i)
			out[string(s.Name())+"/"+string(m.Name())] = m
		}
	}
	for _, name := range []protoreflect.FullName{"zt.v1alpha1", "zt.edge.v1"} {
		protoregistry.GlobalFiles.RangeFilesByPackage(name, func(f protoreflect.FileDescriptor) bool {
			for i := range f.Services().Len() {
				add(f.Services().Get(i))
			}
			return true
		})
	}
	for _, name := range []protoreflect.FullName{
		"envoy.service.discovery.v3.AggregatedDiscoveryService", "envoy.service.accesslog.v3.AccessLogService",
		"opentelemetry.proto.collector.metrics.v1.MetricsService", "opentelemetry.proto.collector.logs.v1.LogsService",
	} {
		s, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
		if err != nil {
			t.Fatal(err)
		}
		add(s.(protoreflect.ServiceDescriptor))
	}
	return out
}

// invoke calls any method and returns the error of the call. For a stream, that is the
// error of the first message. If req is nil, it sends an empty request.
func invoke(c *cluster, conn *grpc.ClientConn, m protoreflect.MethodDescriptor, req proto.Message) error {
	c.t.Helper()
	if req == nil {
		req = dynamicpb.NewMessage(m.Input())
	}
	full := "/" + string(m.Parent().FullName()) + "/" + string(m.Name())
	reply := dynamicpb.NewMessage(m.Output())
	if !m.IsStreamingServer() {
		return conn.Invoke(c.ctx(), full, req, reply)
	}
	ctx, cancel := context.WithCancel(c.ctx())
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: m.IsStreamingClient()}, full)
	if err != nil {
		return err
	}
	if err := stream.SendMsg(req); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if !m.IsStreamingClient() {
		c.check(stream.CloseSend())
	}
	return stream.RecvMsg(reply)
}

// authorized reports whether a call was authorized.
func authorized(err error) bool {
	switch status.Code(err) {
	case codes.Unauthenticated, codes.PermissionDenied: // rejected
		// An enrollment request passes authorization and is then rejected because of its join token.
		return strings.Contains(status.Convert(err).Message(), "token refused")
	case codes.Unimplemented: // not on this port
		return false
	case codes.Unavailable, codes.DeadlineExceeded: // the handshake failed, or there was no response
		return errors.Is(err, claims.ErrReconnecting) // returned only after authorization
	}
	return true
}

// grpcOnly are the methods of the admin port without a REST route.
var grpcOnly = map[string]bool{
	"AdminService/Backup": true, "AdminService/ReadAudit": true, "AdminService/ReadJournal": true, "AdminService/ReadRefusals": true,
}

// TestEveryRoute is TestEveryMethodByEveryCredential for every REST route.
func TestEveryRoute(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	c.Submit(shop)
	shown := credentialsOf(c)
	routes := 0
	for name, m := range allMethods(t) {
		rule, ok := proto.GetExtension(m.Options(), annotations.E_Http).(*annotations.HttpRule)
		if !ok || rule == nil {
			if strings.HasPrefix(name, "AdminService/") && !grpcOnly[name] {
				t.Errorf("%s has no route", name)
			}
			continue
		}
		routes++
		method, target, body := route(rule)
		for who, pair := range shown {
			if who == "foreign root" {
				continue // the handshake fails
			}
			code, answer := c.rest(pair(), method, target, body)
			want := slices.Contains(rights[name].admin, who)
			if got := code != 401 && code != 403; got != want {
				t.Errorf("%s %s by %s: %d %v, want authorized: %v", method, target, who, code, answer, want)
			}
			if code >= 500 {
				t.Errorf("%s %s by %s: %d %v", method, target, who, code, answer)
			}
		}
	}
	if routes == 0 {
		t.Error("no routes")
	}
}

// route returns the HTTP request for a REST rule. Its path variables refer to objects that do not exist.
func route(r *annotations.HttpRule) (method, path, body string) {
	for m, p := range map[string]string{"GET": r.GetGet(), "POST": r.GetPost(), "DELETE": r.GetDelete(), "PUT": r.GetPut(), "PATCH": r.GetPatch()} {
		if p != "" {
			method, path = m, p
		}
	}
	if r.Body != "" {
		body = "{}"
	}
	for strings.Contains(path, "{") {
		before, rest, _ := strings.Cut(path, "{")
		name, after, _ := strings.Cut(rest, "}")
		value := "1"
		if name == "namespace" {
			value = "shop" // the editor's namespace
		}
		path = before + value + after
	}
	if strings.HasSuffix(path, "/watch") {
		path += "?from_revision=1" // a revision that is not retained
	}
	return method, path, body
}

// TestNobodyNamesAPrincipal checks that a client cannot choose its identity by metadata or headers.
func TestNobodyNamesAPrincipal(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	_, node := c.enrol("shop/web")
	viewer := c.addAdmin("vi", "viewer")
	for _, pair := range []*identity.KeyPair{nil, node, viewer, c.identityOf(c.Servers[0])} {
		for _, key := range []string{"zt-principal", "grpc-metadata-zt-principal", "authorization", "x-forwarded-client-cert"} {
			ctx := metadata.AppendToOutgoingContext(c.ctx(), key, "admin/admin", "zt-address", "10.9.8.7")
			_, err := c.as(c.Servers[0], pair).AddAdmin(ctx, &ztv1.AddAdminRequest{Name: "eve", Role: "admin"})
			if authorized(err) {
				t.Errorf("%s: %v", key, err)
			}
			if _, err = c.node(c.Servers[0], pair).Deregister(metadata.AppendToOutgoingContext(c.ctx(), key, "node/"+mesh.NewID()), &ztv1.DeregisterRequest{}); pair != node && authorized(err) {
				t.Errorf("%s: %v", key, err)
			}
		}
		for _, header := range []string{"Zt-Principal", "Grpc-Metadata-Zt-Principal", "Grpc-Metadata-Grpc-Metadata-Zt-Principal", "Authorization", "X-Forwarded-For"} {
			if code, answer := c.rest(pair, "POST", "/v1alpha1/admins", `{"name":"eve","role":"admin"}`, header, "admin/admin"); code != 401 && code != 403 {
				t.Errorf("%s: %d %v", header, code, answer)
			}
		}
	}
	// A client cannot choose its address either.
	_, req := c.enrolment(c.Token("shop/web"), "shop/web")
	req.Address = "10.9.8.7"
	_, err := c.node(c.Servers[0], nil).Enrol(metadata.AppendToOutgoingContext(c.ctx(), "zt-address", "10.9.8.7", "zt-principal", "nobody"), req)
	c.refused(codes.PermissionDenied, err)
	if code, _ := c.rest(c.AdminPair(), "GET", "/v1alpha1/admins", ""); code != 200 {
		t.Errorf("an admin: %d", code)
	}
	resp, err := c.Admin().ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
	c.check(err)
	if len(resp.Admins) != 2 {
		t.Errorf("admins: %v", resp.Admins)
	}
}

// TestClusterPortIsForServers covers CVE-2021-37219 and CVE-2020-7956. It checks that only a server
// certificate can complete a handshake on the cluster port, with either protocol.
func TestClusterPortIsForServers(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	c.Submit(shop)
	shown := credentialsOf(c)
	for who, pair := range shown {
		for _, protocol := range []string{identity.ALPNRaft, identity.ALPNHTTP2, "http/1.1", ""} {
			// A removed server may connect so that it can learn of its removal; see TestRemovedWhileAway and
			// TestEveryMethodByEveryCredential.
			want := who == "server" && (protocol == identity.ALPNRaft || protocol == identity.ALPNHTTP2) ||
				who == "removed server" && protocol == identity.ALPNHTTP2
			silence := patience // a busy server can be slow to reject a client
			if want {
				silence = 200 * time.Millisecond
			}
			if got := handshake(c, pair(), protocol, silence); got != want {
				t.Errorf("%s with %q: accepted %v, want %v", who, protocol, got, want)
			}
		}
	}
	if len(slices.Collect(maps.Keys(shown))) != 10 {
		t.Error("kinds of credentials are missing")
	}
}

// TestCommonNameGivesNothing covers CVE-2018-16886. It checks that certificates identify their holder only by
// a single URI SAN, and that the subject never contains an admin's name.
func TestCommonNameGivesNothing(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	_, pair := c.enrol("shop/web")
	for _, cert := range []*x509.Certificate{pair.Leaf(), c.AdminPair().Leaf()} {
		if len(cert.URIs) != 1 || len(cert.DNSNames)+len(cert.IPAddresses)+len(cert.EmailAddresses) != 0 {
			t.Errorf("SANs of %v", cert.URIs)
		}
		if strings.Contains(cert.Subject.String(), "admin") {
			t.Errorf("subject %s", cert.Subject)
		}
	}
}
