package controlplane_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/auditlog"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// notReads lists the admin methods that change something. TestReadsArePrivate calls all other methods.
var notReads = []string{
	"Rollback", "CreateToken", "DeleteToken", "DeregisterInstance", "RemoveMember", "PromoteMember", "DemoteMember", "TransferLeadership",
	"AddAdmin", "RemoveAdmin", "RenewAdmin", "ChangeCA", "RenewIntermediate", "Login", "Logout", "Block", "Unblock", "EndShadow", "RotateKey",
	"DropKey", "AcceptJournal", "SetCredential", "UndoCredential", "UnsetCredential", "RefreshCredential", "RenewCertificates", "EndSessions", "RevokeAccess",
}

// privateRead describes how to call a read method, and which canaries it returns.
type privateRead struct {
	request proto.Message // nil for an empty request
	private []string      // the canaries that only admins and the namespace's own editors see
	shared  []string      // the canaries that every editor sees
	endless bool          // the stream does not end, so only its first message is read
	denied  bool          // the editor of another namespace gets an error
}

// otherSpec declares a host that shop calls, in an attempt to receive the records of those calls.
var otherSpec = workload("other", "spy") + document("Service", "other", "lure", "{external: {hosts: [pay.example], port: 443}}")

// TestReadsArePrivate plants canaries in the traffic data and secrets of the namespace shop, and calls every
// read method as an editor of another namespace. A new method fails the test until it is listed in the table
// or in notReads.
func TestReadsArePrivate(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	planted := plantCanaries(c)
	call := &ztv1.WhyRequest{Caller: "shop/web", Request: "GET shop/orders:http /"}
	reads := map[string]privateRead{
		"ListDenied":       {private: []string{"denied path", "outbound path"}},
		"ListDecisions":    {private: []string{"denied path", "outbound path", "shadow path", "user"}},
		"CollectDecisions": {private: []string{"denied path", "outbound path", "shadow path", "user"}},
		"GetTraffic":       {request: &ztv1.GetTrafficRequest{Query: &ztv1.TrafficQuery{Window: durationpb.New(time.Hour)}}, private: []string{"traffic count"}},
		"GetShadow":        {request: &ztv1.GetShadowRequest{DocumentsOf: []string{"shop"}}, private: []string{"shadow path"}},
		"ListPlaintext":    {private: []string{"plaintext caller"}},
		"Why":              {request: call, private: []string{"denied path"}},
		"Check":            {request: &ztv1.CheckRequest{Details: true}, private: []string{"denied path"}},
		"GetProxyConfig":   {request: &ztv1.GetProxyConfigRequest{Instance: planted.agent}, private: []string{"proxy configuration"}, denied: true},
		"ListTokens":       {private: []string{"token ID"}},
		"GetCA":            {private: []string{"token ID"}},
		"ListExposedPorts": {private: []string{"socket"}},
		"ListCredentials":  {private: []string{"credential status"}},
		"GetBudget":        {private: []string{"renewal error"}},
		"ReadRefusals":     {private: []string{"rejected address"}},
		"WatchReceipt":     {request: &ztv1.WatchReceiptRequest{Revision: planted.revision}, private: []string{"terminated connection"}, endless: true},

		// The audit log is the cluster's history. It names each join token, but never contains a token's secret.
		"ListAudit": {request: &ztv1.ListAuditRequest{PageSize: 1000}, shared: []string{"token ID"}},
		"ReadAudit": {shared: []string{"token ID"}},

		"Apply":          {request: &ztv1.ApplyRequest{Files: applyRequest(workload("other", "spy")).Files, DryRun: true}},
		"GetDocument":    {request: &ztv1.GetDocumentRequest{Kind: "Workload", Namespace: "shop", Name: "orders"}},
		"WatchDocuments": {request: &ztv1.WatchDocumentsRequest{FromRevision: planted.revision - 1}, endless: true},
		"ListRevisions":  {request: &ztv1.ListRevisionsRequest{Receipts: true}},
		"Can":            {request: &ztv1.CanRequest{Caller: call.Caller, Request: call.Request}},
		"WhoCan":         {request: &ztv1.WhoCanRequest{Request: call.Request}},
		"WhatCan":        {request: &ztv1.WhatCanRequest{Caller: call.Caller}},
		"ListDocuments":  {}, "GetStatus": {}, "GetServerInfo": {}, "GetPublished": {}, "GetKeys": {}, "ListMembers": {}, "ListAdmins": {}, "ListLogins": {},

		"ListExpectedCalls":  {},                                                            // the calls come from Kubernetes, so TestExpectedCalls in package kubernetes checks their privacy
		"ListSessions":       {},                                                            // a session needs a gateway and a browser, so TestLogin in package agent checks its privacy
		"GetPerson":          {request: &ztv1.GetPersonRequest{Name: "anna", Access: true}}, // TestQuestionsAboutPeople in cmd/ztctl checks its privacy
		"ListAccessRequests": {},                                                            // so does a request, and TestAccessOnRequest in cmd/ztctl checks its privacy

		"Backup": {denied: true}, "ReadJournal": {denied: true},
	}
	dial := func(pair *identity.KeyPair) *grpc.ClientConn { return c.Dial(c.Servers[0].Addresses().Admin, pair) }
	admin, owner, stranger := dial(c.AdminPair()), dial(c.addAdmin("sam", "editor", "shop")), dial(c.addAdmin("eve", "editor", "other"))
	methods := ztv1.File_zt_v1alpha1_admin_proto.Services().ByName("AdminService").Methods()
	if len(reads)+len(notReads) != methods.Len() {
		t.Errorf("%d methods are listed, but the service has %d", len(reads)+len(notReads), methods.Len())
	}
	for i := range methods.Len() {
		m := methods.Get(i)
		name := string(m.Name())
		read, listed := reads[name]
		if !listed {
			if !slices.Contains(notReads, name) {
				t.Errorf("%s is not covered; add it to the table of reads, with a canary for any private data, or to notReads", name)
			}
			continue
		}
		for _, canary := range slices.Concat(read.private, read.shared) {
			for who, conn := range map[string]*grpc.ClientConn{"an admin": admin, "shop's editor": owner} {
				c.Until(fmt.Sprintf("%s shows %s the %s", name, who, canary), func() bool {
					got, _ := c.readAll(conn, m, read) // an error shows no canary
					return strings.Contains(got, planted.canaries[canary])
				})
			}
		}
		got, err := c.readAll(stranger, m, read)
		if read.denied && status.Code(err) != codes.PermissionDenied || !read.denied && err != nil {
			t.Errorf("%s by the editor of another namespace: %v", name, err)
		}
		for canary, text := range planted.canaries {
			if strings.Contains(got, text) && !slices.Contains(read.shared, canary) {
				t.Errorf("%s shows the editor of another namespace the %s", name, canary)
			}
		}
	}
	// Clients verify the hash chain of the rejected calls, even if they receive only some of the lines.
	if first, last, err := auditlog.ReadRefusals(c.ctx(), ztv1.NewAdminServiceClient(owner), nil); err != nil || last < first {
		t.Errorf("shop's editor verified lines %d to %d: %v", first, last, err)
	}
}

// readAll calls a method and returns its responses, in both the binary and the JSON encoding.
func (c *cluster) readAll(conn *grpc.ClientConn, m protoreflect.MethodDescriptor, read privateRead) (string, error) {
	c.t.Helper()
	ctx, cancel := context.WithCancel(c.ctx())
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/"+string(m.Parent().FullName())+"/"+string(m.Name()))
	c.check(err)
	req := read.request
	if req == nil {
		req = dynamicpb.NewMessage(m.Input())
	}
	if err := stream.SendMsg(req); !errors.Is(err, io.EOF) { // RecvMsg returns the cause of an io.EOF
		c.check(err)
	}
	var out strings.Builder
	for {
		resp := dynamicpb.NewMessage(m.Output())
		if err := stream.RecvMsg(resp); errors.Is(err, io.EOF) {
			return out.String(), nil
		} else if err != nil {
			return out.String(), err
		}
		binary, err := proto.Marshal(resp)
		c.check(err)
		out.WriteString(string(binary) + protojson.Format(resp))
		if read.endless {
			return out.String(), nil
		}
	}
}

// plantedCanaries describes the private data that plantCanaries has created.
type plantedCanaries struct {
	canaries map[string]string // the text to search for, by description
	agent    string            // the ID of an instance that has an agent
	revision uint64            // a revision that made a proxy terminate a connection
}

// plantCanaries runs the namespace shop with real proxies, and produces every kind of private data in it.
func plantCanaries(c *cluster) plantedCanaries {
	c.t.Helper()
	p, app := newProvider(c.t), c.NewApp()
	shopSpec := func(paths string) string {
		return workload("shop", "web") + workload("shop", "batch") + document("Credential", "shop", "pay", "{hosts: [api.pay.example], header: {name: x-key}}") +
			document("Workload", "shop", "orders", fmt.Sprintf("{serves: [{name: http, port: 8080, protocol: http, target: %q}, {name: db, port: 5432, protocol: tcp}]}", app)) +
			document("Grant", "shop", "web", "{from: {workloads: [web]}, to: {services: [orders], ports: [http], methods: [GET], paths: ["+paths+"]}}") +
			document("Grant", "shop", "users", "{from: {workloads: [web], users: {provider: corp, claims: {groups: [x]}}}, to: {services: [orders], ports: [http], methods: [PUT]}}") +
			document("Exception", "shop", "legacy", `{finding: plaintext, subject: "orders:http", peers: [127.0.0.0/8], owner: o, reason: r, until: "2099-01-01T00:00:00Z"}`)
	}
	database := document("Grant", "shop", "db", "{from: {workloads: [batch]}, to: {services: [orders], ports: [db]}}")
	c.Submit(p.spec() + otherSpec + shopSpec(`"/**"`) + database)
	revision := c.Submit(shopSpec(`"/**"`)).Revision
	c.setValue("shop/pay", "canary-value")
	_, err := c.Admin().Apply(c.ctx(), shadowRequest(shopSpec("/orders")))
	c.check(err)
	orders, web := c.Run("shop/orders"), c.Run("shop/web")

	send := func(client *http.Client, method, address, host, path, jwt string) int {
		req, err := http.NewRequestWithContext(c.ctx(), method, "http://"+address+path, nil)
		c.check(err)
		req.Host, req.Close = host, true
		if jwt != "" {
			req.Header.Set("Authorization", "Bearer "+jwt)
		}
		resp, err := client.Do(req)
		if err != nil {
			return 0
		}
		resp.Body.Close()
		return resp.StatusCode
	}
	plain, rejected := c.Loopback(), c.Loopback()
	dialer := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(plain)}}
	egress, host := web.At(xds.EgressPort), "orders.shop.mesh"
	c.Until("the allowed calls to succeed", func() bool {
		return send(http.DefaultClient, "GET", egress, host, "/canary-shadow", "") == 200 &&
			send(&http.Client{Transport: &http.Transport{DialContext: dialer.DialContext}}, "GET", orders.At(8080), host, "/", "") == 200
	})
	send(http.DefaultClient, "DELETE", egress, host, "/canary-denied", "")
	send(http.DefaultClient, "PUT", egress, host, "/canary-denied", p.token("canary-user", nil))
	send(http.DefaultClient, "GET", egress, "pay.example", "/canary-outbound", "")

	reportCut(c, orders, identity.WorkloadID(trustDomain, "shop", "batch"))
	// GetTraffic returns one sum, so the canary is a count of connections, which the real proxies do not add to.
	c.report(c.Servers[0], orders, 1, &ztv1.TrafficSample{Peer: identity.WorkloadID(trustDomain, "shop", "batch"), Port: "db", Tcp: true, Count: 4040404041})
	agent := c.EnrolAgent("shop/batch")
	answerAsAgent(c, agent, &ztv1.ConfirmRequest{
		Reading: &ztv1.ProxyReading{Clusters: []*ztv1.ClusterReading{{Name: xds.ConfigReading, Config: []byte("canary-config")}}},
		Sockets: &ztv1.HostSockets{Sockets: []*ztv1.ListeningSocket{{Address: "192.0.2.77:4711"}}},
		Lifetimes: &ztv1.Lifetimes{
			SvidNotAfter: until(time.Hour), SvidRenewal: until(-time.Hour), NodeNotAfter: until(time.Hour), RenewalError: "canary-renewal",
		},
	})
	_, csr := c.NewCSR()
	_, err = ztv1.NewNodeServiceClient(c.Servers[0].Dial(rejected, web.Node)).Renew(c.ctx(), &ztv1.RenewRequest{SvidCsr: csr})
	c.refused(codes.PermissionDenied, err)
	secret := c.Token("shop/web")
	token, err := identity.ParseToken(secret)
	c.check(err)
	c.changeCA("prepare", false)
	c.changeCA("activate", true) // the join token now delays the revocation of the old root
	return plantedCanaries{revision: revision, agent: agent.ID, canaries: map[string]string{
		"proxy configuration": "canary-config",
		"denied path":         "canary-denied", "shadow path": "canary-shadow", "outbound path": "canary-outbound", "user": "canary-user",
		"plaintext caller": `"` + plain + `"`, "rejected address": `"` + rejected + `"`, "socket": "192.0.2.77:4711", "renewal error": "canary-renewal",
		"token ID": token.ID, "token secret": strings.Split(secret, ".")[2], "terminated connection": `"lastAt"`,
		"traffic count": `"4040404041"`, "credential status": `"setBy"`, "credential value": "canary-value",
	}}
}

// reportCut reports that an instance has terminated a caller's connection to port 5432, as an agent does.
func reportCut(c *cluster, in *mesh.Instance, caller string) {
	c.t.Helper()
	stream, err := accesslogservicev3.NewAccessLogServiceClient(c.Servers[0].Dial(in.Address, in.Node)).StreamAccessLogs(c.ctx())
	c.check(err)
	c.check(stream.Send(&accesslogservicev3.StreamAccessLogsMessage{LogEntries: &accesslogservicev3.StreamAccessLogsMessage_TcpLogs{
		TcpLogs: &accesslogservicev3.StreamAccessLogsMessage_TCPAccessLogEntries{LogEntry: []*accesslogv3.TCPAccessLogEntry{{
			CommonProperties: &accesslogv3.AccessLogCommon{
				StartTime: timestamppb.Now(), ConnectionTerminationDetails: xds.CutByAgent,
				DownstreamLocalAddress: &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{
					PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: 5432},
				}}},
				TlsProperties: &accesslogv3.TLSProperties{PeerCertificateProperties: &accesslogv3.TLSProperties_CertificateProperties{
					SubjectAltName: []*accesslogv3.TLSProperties_CertificateProperties_SubjectAltName{{
						San: &accesslogv3.TLSProperties_CertificateProperties_SubjectAltName_Uri{Uri: caller},
					}},
				}},
			},
		}}},
	}}))
	_, err = stream.CloseAndRecv()
	c.check(err)
}

// answerAsAgent gives the same answer to every query for an instance's agent, until the test ends.
func answerAsAgent(c *cluster, in *mesh.Instance, answer *ztv1.ConfirmRequest) {
	c.t.Helper()
	stream, err := ztv1.NewNodeServiceClient(c.Servers[0].Dial(in.Address, in.Node)).Confirm(c.t.Context())
	c.check(err)
	go func() {
		for {
			if _, err := stream.Recv(); err != nil || stream.Send(answer) != nil {
				return
			}
		}
	}()
}
