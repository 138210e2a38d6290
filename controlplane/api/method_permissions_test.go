package api

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// unloggedLoginMethods lists the methods that write nothing to the log by design, although their names do not indicate
// a read.
var unloggedLoginMethods = map[string]bool{
	// A login must work without a leader, and the identity provider has the record of it.
	edgev1.LoginService_BeginLogin_FullMethodName:    true,
	edgev1.LoginService_RelayCode_FullMethodName:     true,
	edgev1.LoginService_RedeemTicket_FullMethodName:  true,
	edgev1.LoginService_ExchangeToken_FullMethodName: true,
	// SignOut only sends the browser to the provider, after EndLogin has logged the logout.
	edgev1.LoginService_SignOut_FullMethodName: true,
	// These methods only read a token or the server's sessions.
	edgev1.LoginService_DescribeLogin_FullMethodName:      true,
	edgev1.SessionPeerService_FindSessions_FullMethodName: true,
	// ShareChecks only copies the times of rechecks. A login that ends because of them is logged.
	edgev1.SessionPeerService_ShareChecks_FullMethodName: true,
	// These only copy sessions between the servers. The login itself has its own record.
	edgev1.SessionPeerService_PushSessions_FullMethodName: true,
	edgev1.SessionPeerService_PullSessions_FullMethodName: true,
	// HoldValues only adds to the claim values that a recheck watches.
	edgev1.SessionPeerService_HoldValues_FullMethodName: true,
}

// TestEveryMethodHasARow checks that the methods table has exactly one row for each method of each service.
func TestEveryMethodHasARow(t *testing.T) {
	t.Parallel()
	known := map[string]bool{}
	for _, file := range []protoreflect.FileDescriptor{
		ztv1.File_zt_v1alpha1_admin_proto, ztv1.File_zt_v1alpha1_node_proto, ztv1.File_zt_v1alpha1_peer_proto, edgev1.File_zt_edge_v1_peer_proto,
		edgev1.File_zt_edge_v1_lease_proto,
		edgev1.File_zt_edge_v1_access_proto, edgev1.File_zt_edge_v1_login_proto, edgev1.File_zt_edge_v1_session_proto,
	} {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				name := "/" + string(service.FullName()) + "/" + string(service.Methods().Get(j).Name())
				known[name] = true
				if _, ok := methods[name]; !ok {
					t.Errorf("%s has no row", name)
				}
			}
		}
	}
	if len(known) < 30 {
		t.Fatalf("only %d methods were found", len(known))
	}
	for name, m := range methods {
		if !known[name] {
			t.Errorf("the row %s belongs to no method", name)
		}
		// A method whose name indicates a read is not logged, unless it returns a secret.
		short := name[strings.LastIndexByte(name, '/')+1:]
		reads := false
		for _, verb := range []string{"Get", "List", "Watch", "Read", "Fetch", "Can", "WhoCan", "WhatCan", "Why", "Check", "Collect", "Confirm", "Report", "Authorize", "Evaluate", "HoldLeases", "FindWorkload", "FindPeopleReport"} {
			reads = reads || strings.HasPrefix(short, verb)
		}
		if unlogged := reads || unloggedLoginMethods[name]; unlogged != (m.record == recordNone) && m.record != recordedBefore {
			t.Errorf("%s: record is %d, which does not fit the name", name, m.record)
		}
		if reads && m.right.of("editor") && m.reads == readsNothing {
			t.Errorf("editors may call %s, so it needs a scope for reading", name)
		}
	}
}
