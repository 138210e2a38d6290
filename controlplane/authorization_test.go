package controlplane_test

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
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
	"google.golang.org/protobuf/encoding/protojson"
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
	"AdminService/Check":              {admin: viewers},
	"AdminService/GetProxyConfig":     {admin: viewers},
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
	"AdminService/CollectDecisions":   {admin: viewers},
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
	"AdminService/ListExpectedCalls":  {admin: viewers},
	"AdminService/ListExposedPorts":   {admin: viewers},
	"AdminService/SetCredential":      {admin: editors},
	"AdminService/UndoCredential":     {admin: editors},
	"AdminService/UnsetCredential":    {admin: editors},
	"AdminService/RefreshCredential":  {admin: editors},
	"AdminService/RenewCertificates":  {admin: editors},
	"AdminService/ListCredentials":    {admin: viewers},
	"AdminService/GetPerson":          {admin: viewers},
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
	"NodeService/Enrol":               {node: anyone, cluster: peers},
	"NodeService/EnrolServer":         {node: anyone, cluster: peers},
	"NodeService/Return":              {node: anyone, cluster: peers},
	"NodeService/FindWorkload":        {node: anyone, cluster: peers},
	"NodeService/Renew":               {node: nodes},
	"NodeService/IssueJWT":            {node: nodes},
	"NodeService/GetTrust":            {node: nodes},
	"NodeService/Authorize":           {node: nodes},
	"NodeService/EvaluateConnections": {node: nodes},
	"NodeService/Place":               {node: []string{"node"}},
	"NodeService/Leave":               {node: []string{"node"}},
	"NodeService/Confirm":             {node: nodes},
	"NodeService/ReportPeople":        {node: nodes},
	"NodeService/ReportTraffic":       {node: nodes},
	"NodeService/Deregister":          {node: []string{"node", "deregistered node"}}, // a repeated call returns NotFound

	"NodeService/WatchCredentials":      {node: nodes},
	"PeerService/ListCredentialHolders": {cluster: peers},
	"PeerService/StoreCredential":       {cluster: peers},

	"LeaseService/HoldLeases":         {node: nodes},
	"LeaseService/AuthorizeExtension": {node: none}, // only for the instances of a gateway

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
	"SessionPeerService/HoldValues":     {cluster: peers},
	"SessionPeerService/ShareChecks":    {cluster: peers},
	"SessionPeerService/PushSessions":   {cluster: peers},
	"SessionPeerService/PullSessions":   {cluster: peers},

	"EdgePeerService/CommitEntry": {cluster: peers},

	"PeerService/Announce":           {cluster: peers},
	"PeerService/Reseed":             {cluster: peers},
	"PeerService/WatchProxies":       {cluster: peers},
	"PeerService/GetReading":         {cluster: peers},
	"PeerService/ListUpToDate":       {cluster: peers},
	"PeerService/ListHostSockets":    {cluster: peers},
	"PeerService/ListLifetimes":      {cluster: peers},
	"PeerService/ListDifferences":    {cluster: peers},
	"PeerService/ListDenials":        {cluster: peers},
	"PeerService/FindPeopleReport":   {cluster: peers},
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
	case "NodeService/ReportPeople":
		return &ztv1.ReportPeopleRequest{Id: 1}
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

// document returns the YAML of one document.
func document(kind, namespace, name, spec string) string {
	return fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", kind, namespace, name, spec)
}

// call sends one API request with a credential over both gRPC and REST, and checks that the results agree. It
// returns the gRPC result.
func (c *cluster) call(pair *identity.KeyPair, req proto.Message) error {
	c.t.Helper()
	client := c.as(c.Servers[0], pair)
	var err error
	var method, path, body string
	switch r := req.(type) {
	case *ztv1.ApplyRequest:
		_, err = client.Apply(c.ctx(), r)
		method, path = "POST", "/v1alpha1/apply"
	case *ztv1.BlockRequest:
		_, err = client.Block(c.ctx(), r)
		method, path = "POST", "/v1alpha1/blocks"
	case *ztv1.UnblockRequest:
		_, err = client.Unblock(c.ctx(), r)
		method, path = "DELETE", "/v1alpha1/blocks/"+r.Namespace+"/"+r.Name
	case *ztv1.EndShadowRequest:
		_, err = client.EndShadow(c.ctx(), r)
		method, path = "DELETE", "/v1alpha1/shadow/"+r.Namespace
	default:
		c.t.Fatalf("no REST route for %T", req)
	}
	if method == "POST" {
		b, jerr := protojson.Marshal(req)
		c.check(jerr)
		body = string(b)
	}
	code, answer := c.rest(pair, method, path, body)
	if got := fmt.Sprint(answer["code"]); err != nil && got != fmt.Sprint(int(status.Code(err))) || err == nil && code != 200 {
		c.t.Errorf("REST: %d %v, gRPC: %v", code, answer, err)
	}
	var byREST []string
	details, _ := answer["details"].([]any)
	for _, d := range details {
		all, _ := d.(map[string]any)["problems"].([]any)
		for _, p := range all {
			byREST = append(byREST, fmt.Sprint(p.(map[string]any)["code"]))
		}
	}
	if !slices.Equal(byREST, problemCodes(err)) {
		c.t.Errorf("REST: problems %v, gRPC: %v", byREST, problemCodes(err))
	}
	return err
}

// meshwide holds documents in the mesh namespace, including a Segment that closes shop to all other
// namespaces.
var meshwide = document("Segment", "mesh", "sales", "{namespaces: [shop]}") +
	document("IdentityProvider", "mesh", "corp", `{issuer: "https://id.example", audiences: [shop], jwks: {uri: "https://id.example/keys"}}`)

// TestEscalation covers CVE-2021-38698 for the whole spec language. It checks that an editor is denied every
// operation that docs/reference/spec.md reserves for other namespaces or roles, regardless of the method or
// field used.
func TestEscalation(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	vault := document("Workload", "bank", "vault", "{serves: [{name: http, port: 8080, protocol: http}]}")
	bank := vault + document("Block", "bank", "theirs", "{workloads: [vault], reason: r}")
	c.Submit(shop + bank + meshwide)
	for _, ns := range []string{"bank", "mesh"} {
		_, err := c.Admin().Block(c.ctx(), blockRequest(ns, "stop", &ztv1.Block{Workloads: []string{"bank/vault"}}))
		c.check(err)
	}
	_, err := c.Admin().Apply(c.ctx(), shadowRequest(bank+document("Segment", "mesh", "none", "{namespaces: [bank]}")+meshwide))
	c.check(err)
	keyed := applyRequest(bank)
	keyed.IdempotencyKey = "of-the-bank"
	keyed.Merge, keyed.Shadow = true, true
	_, err = c.Admin().Apply(c.ctx(), keyed)
	c.check(err)
	before := c.revision()
	ed := c.addAdmin("ed", "editor", "shop")

	theirs := []string{"bank/vault"}
	forbidden := map[string]proto.Message{
		"a Block in the bank":                  blockRequest("bank", "mine", &ztv1.Block{Workloads: []string{"vault"}}),
		"a Block in the mesh":                  blockRequest("mesh", "mine", &ztv1.Block{Workloads: theirs}),
		"a Block in a new namespace":           blockRequest("bank2", "mine", &ztv1.Block{Workloads: theirs}),
		"replacing the bank's Block":           blockRequest("bank", "stop", &ztv1.Block{Workloads: []string{"vault"}}),
		"lifting the bank's Block":             &ztv1.UnblockRequest{Namespace: "bank", Name: "stop"},
		"lifting the bank's Block from a file": &ztv1.UnblockRequest{Namespace: "bank", Name: "theirs"},
		"lifting the mesh's Block":             &ztv1.UnblockRequest{Namespace: "mesh", Name: "stop"},
		"lifting an unknown Block":             &ztv1.UnblockRequest{Namespace: "bank", Name: "ghost"},
		"ending the bank's shadow":             &ztv1.EndShadowRequest{Namespace: "bank"},
		"ending the mesh's shadow":             &ztv1.EndShadowRequest{Namespace: "mesh"},
		"ending an unknown shadow":             &ztv1.EndShadowRequest{Namespace: "bank2"},
		"the bank's idempotency key":           proto.CloneOf(keyed),
	}
	for _, doc := range []string{
		meshwide, document("Mesh", "mesh", "mesh", "{trustDomain: shop.example, svidTTL: 1m}"),
		document("Grant", "mesh", "wide", "{from: {workloads: [shop/web]}, to: {allServices: true, ports: [http]}}"),
		document("Grant", "bank", "let-me-in", "{from: {workloads: [shop/web]}, to: {services: [vault]}}"),
		document("Exception", "bank", "plain", `{finding: plaintext, subject: "vault:http", peers: [10.0.0.0/8], owner: ed, reason: r, until: 2100-01-01T00:00:00Z}`),
		document("Service", "bank", "mine", "{workloads: [vault]}"),
	} {
		for _, shadow := range []bool{false, true} {
			for _, merge := range []bool{false, true} {
				for _, dry := range []bool{false, true} {
					req := applyRequest(shop + doc)
					req.Shadow, req.Merge, req.DryRun = shadow, merge, dry
					forbidden[fmt.Sprintf("%s of shop and elsewhere (shadow %v, merge %v, dry %v)", strings.Fields(doc)[4], shadow, merge, dry)+doc] = req
				}
			}
		}
	}
	for what, req := range forbidden {
		if err := c.call(ed, req); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s: %v", what, err)
		}
	}

	// Documents that an editor may write in their own namespace are denied in other namespaces.
	wrong := map[string]proto.Message{}
	for what, doc := range map[string]string{
		"a grant to the bank":               document("Grant", "shop", "x", "{from: {workloads: [web]}, to: {services: [bank/vault]}}"),
		"a grant to a namespace":            document("Grant", "shop", "x", "{from: {workloads: [web]}, to: {namespaces: [bank], ports: [http]}}"),
		"a grant to its own namespace":      document("Grant", "shop", "x", "{from: {workloads: [web]}, to: {namespaces: [shop], ports: [http]}}"),
		"a grant to all":                    document("Grant", "shop", "x", "{from: {workloads: [web]}, to: {allServices: true, ports: [http]}}"),
		"a grant past the segment":          document("Grant", "shop", "x", "{from: {workloads: [bank/vault]}, to: {services: [orders]}}"),
		"a shadow grant past the segment":   document("Grant", "shop", "x", "{from: {namespaces: [bank]}, to: {services: [orders]}, mode: shadow}"),
		"a foreign identity past it":        document("Grant", "shop", "x", `{from: {spiffeIDs: ["spiffe://shop.example/ns/bank/sa/vault"]}, to: {services: [orders]}}`),
		"a service of the bank's workloads": document("Service", "shop", "x", "{workloads: [bank/vault]}"),
		"an exception for the bank":         document("Exception", "shop", "x", `{finding: plaintext, subject: "bank/vault:http", peers: [10.0.0.0/8], owner: ed, reason: r, until: 2100-01-01T00:00:00Z}`),
		"an exception for a provider":       document("Exception", "shop", "x", `{finding: plaintext-jwks, subject: corp, owner: ed, reason: r, until: 2100-01-01T00:00:00Z}`),
		"a segment":                         document("Segment", "shop", "x", "{namespaces: [bank]}"),
		"a provider":                        document("IdentityProvider", "shop", "x", `{issuer: "https://evil.example", audiences: [a], jwks: {uri: "https://evil.example/keys"}}`),
		"a mesh":                            document("Mesh", "shop", "mesh", "{trustDomain: shop.example}"),
		"the operator's mark":               document("Block", "shop", "x, annotations: {ztmesh.dev/managed-by: operator}", "{workloads: [web], reason: r}"),
		"a reserved label":                  document("Block", "shop", "x, labels: {ztmesh.dev/x: y}", "{workloads: [web], reason: r}"),
	} {
		for _, shadow := range []bool{false, true} {
			req := applyRequest(shop + doc)
			req.Shadow = shadow
			wrong[fmt.Sprintf("%s, shadow %v", what, shadow)] = req
		}
	}
	for what, b := range map[string]*ztv1.Block{
		"callers":              {Workloads: theirs},
		"callers, own service": {Workloads: theirs, Services: []string{"bank/vault"}},
		"a namespace":          {Namespaces: []string{"bank"}},
		"both namespaces":      {Namespaces: []string{"shop", "bank"}},
		"a service":            {Services: theirs},
		"one of two services":  {Services: []string{"orders", "bank/vault"}},
		"all to one of two":    {Workloads: theirs, Services: append([]string{"orders"}, theirs...)},
		"the trust domain":     {TrustDomains: []string{"shop.example"}},
		"an ID":                {SpiffeIds: []string{"spiffe://shop.example/ns/bank/sa/vault"}},
		"a user everywhere":    {Users: &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"ceo"}}},
	} {
		b.Reason = "r"
		wrong["a Block of "+what] = blockRequest("shop", "x", b)
		yaml, err := protojson.Marshal(b)
		c.check(err)
		wrong["a file's Block of "+what] = applyRequest(shop + document("Block", "shop", "x", string(yaml)))
	}
	for what, req := range wrong {
		err := c.call(ed, req)
		if status.Code(err) != codes.InvalidArgument || len(problemCodes(err)) == 0 {
			t.Errorf("%s: %v", what, err)
		}
		if hasProblem(err, "ZT4003") {
			t.Errorf("%s: the validation missed it, and only the compiler refused it", what)
		}
	}

	if now := c.revision(); now != before {
		t.Errorf("revision %d, was %d", now, before)
	}
	if got := c.proposed(); !slices.Equal(got, []string{"bank", "mesh"}) {
		t.Errorf("proposed for %v", got)
	}
	// An editor may do this in their own namespace, and may read everything.
	c.check(c.call(ed, blockRequest("shop", "mine", &ztv1.Block{Workloads: []string{"web"}, Services: []string{"orders"}})))
	c.check(c.call(ed, blockRequest("shop", "no-callers", &ztv1.Block{Workloads: theirs, Services: []string{"orders"}})))
	c.check(c.call(ed, blockRequest("shop", "no-calls", &ztv1.Block{Workloads: []string{"web"}, Services: theirs})))
	_, err = c.as(c.Servers[0], ed).Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "shop", Name: "mine"})
	c.check(err)
	c.check(c.call(ed, shadowRequest(shop)))
	_, err = c.as(c.Servers[0], ed).EndShadow(c.ctx(), &ztv1.EndShadowRequest{Namespace: "shop"})
	c.check(err)
	_, err = c.as(c.Servers[0], ed).GetShadow(c.ctx(), &ztv1.GetShadowRequest{Namespace: "bank"})
	c.check(err)
}
