package console

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// forwarded lists the methods that the browser may call through their REST routes. The file comment of
// console.proto has the same list.
var forwarded = []string{
	ztv1.AdminService_Can_FullMethodName,
	ztv1.AdminService_Check_FullMethodName,
	ztv1.AdminService_GetBudget_FullMethodName,
	ztv1.AdminService_GetCA_FullMethodName,
	ztv1.AdminService_GetDocument_FullMethodName,
	ztv1.AdminService_GetServerInfo_FullMethodName,
	ztv1.AdminService_GetShadow_FullMethodName,
	ztv1.AdminService_GetStatus_FullMethodName,
	ztv1.AdminService_GetTraffic_FullMethodName,
	ztv1.AdminService_ListAccessRequests_FullMethodName,
	ztv1.AdminService_ListDenied_FullMethodName,
	ztv1.AdminService_ListDocuments_FullMethodName,
	ztv1.AdminService_ListMembers_FullMethodName,
	ztv1.AdminService_ListPlaintext_FullMethodName,
	ztv1.AdminService_ListRevisions_FullMethodName,
	ztv1.AdminService_ListSessions_FullMethodName,
	ztv1.AdminService_WhatCan_FullMethodName,
	ztv1.AdminService_WhoCan_FullMethodName,
	ztv1.AdminService_Why_FullMethodName,
}

// readsForViews lists the methods that the views may call. The browser sees only the results that a view derives
// from the additional methods, such as audit findings.
var readsForViews = append(slices.Clone(forwarded),
	ztv1.AdminService_GetPerson_FullMethodName,
	ztv1.AdminService_ListAdmins_FullMethodName,
	ztv1.AdminService_ListAudit_FullMethodName,
	ztv1.AdminService_ListCredentials_FullMethodName,
	ztv1.AdminService_ListDecisions_FullMethodName,
	ztv1.AdminService_ListExposedPorts_FullMethodName,
	ztv1.AdminService_ListTokens_FullMethodName,
	ztv1.AdminService_ReadAudit_FullMethodName,
	ztv1.AdminService_WatchReceipt_FullMethodName,
)

// allowList is a connection to the cluster that rejects all methods except the listed ones. It checks the gRPC
// method instead of the URL, so the spelling of a URL cannot affect the result.
//
// It also drops the caller's metadata and call options. The REST gateway copies the Authorization header to the
// metadata, and the console's token must not leave this machine.
type allowList struct {
	cluster *cluster
	methods []string
}

// Invoke performs a unary call.
func (a allowList) Invoke(ctx context.Context, method string, args, reply any, _ ...grpc.CallOption) error {
	if !slices.Contains(a.methods, method) {
		return errReadOnly
	}
	return a.cluster.read(metadata.NewOutgoingContext(ctx, nil), method, args.(proto.Message), reply)
}

// NewStream opens a stream.
func (a allowList) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	if !slices.Contains(a.methods, method) {
		return nil, errReadOnly
	}
	return a.cluster.current().Conn().NewStream(metadata.NewOutgoingContext(ctx, nil), desc, method)
}
