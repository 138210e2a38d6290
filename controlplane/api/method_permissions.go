package api

import (
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Role is the kind of principal that holds a certificate. It comes from the certificate's SPIFFE ID in the
// control trust domain. A Role does not by itself grant admin permissions, which are stored in each admin's
// record.
type Role string

// The caller roles. RoleNobody represents a caller without a client certificate.
const (
	RoleNobody Role = ""
	RoleAdmin  Role = "admin"
	RoleNode   Role = "node"
	RoleServer Role = "server"
)

// Principal is the caller's identity, taken from its certificate.
type Principal struct {
	Role Role
	Name string // an admin name, instance ID or server ID
}

func (p Principal) String() string {
	if p.Role == RoleNobody {
		return "nobody"
	}
	return string(p.Role) + "/" + p.Name
}

// The "right" type represents a permission that an admin needs in order to call a method.
type right int

const (
	rightNone   right = iota // for callers that are not admins
	rightViewer              // the viewer, editor or admin role
	rightEditor              // the admin or editor role; the handler checks each item's namespace
	rightAdmin               // the admin role
)

// The "of" method reports whether an admin role includes the permission. A role that this version does not
// recognize has no permissions.
func (r right) of(role string) bool {
	switch role {
	case "admin":
		return true
	case "editor":
		return r == rightEditor || r == rightViewer
	case "viewer":
		return r == rightViewer
	}
	return false
}

// The record type specifies how a call is written to the audit trail. A call that changes something or
// returns a secret fails if it cannot be written to the audit trail.
type record int

const (
	// recordNone marks a call that needs no audit record, because it is read-only with respect to the
	// replicated log and returns no secret.
	recordNone record = iota
	// recordEntry marks a call that produces a Raft log entry, for which the state machine writes an audit
	// record. The entry is committed before the response is sent.
	recordEntry
	// recordJournal marks a call that signs a certificate. The certificate is written to this server's
	// issuance journal before it is returned.
	recordJournal
	// recordedBefore marks a call that returns a secret or changes something outside the replicated log. To
	// audit such a call, the server commits an access entry to the log before it runs the handler.
	recordedBefore
)

// method is one row of the authorization table. Calls to methods that are not in the table are rejected.
type method struct {
	caller Role  // the type of certificate that the caller must present
	right  right // the permission that a RoleAdmin caller must have
	leader bool  // whether to forward the call to the leader, unless it requests a stale read
	record record
	reads  scope // how much of the response an editor may read
}

// methods is the authorization table for gRPC, REST and forwarded calls.
var methods = map[string]method{
	ztv1.AdminService_Apply_FullMethodName:              {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_GetDocument_FullMethodName:        {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_ListDocuments_FullMethodName:      {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_WatchDocuments_FullMethodName:     {RoleAdmin, rightViewer, false, recordNone, readsShared},
	ztv1.AdminService_ListRevisions_FullMethodName:      {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_Rollback_FullMethodName:           {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_GetStatus_FullMethodName:          {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_WatchReceipt_FullMethodName:       {RoleAdmin, rightViewer, false, recordNone, readsRedacted},
	ztv1.AdminService_Can_FullMethodName:                {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_Why_FullMethodName:                {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_Check_FullMethodName:              {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_GetProxyConfig_FullMethodName:     {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_WhoCan_FullMethodName:             {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_WhatCan_FullMethodName:            {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_GetPerson_FullMethodName:          {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_CreateToken_FullMethodName:        {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_ListTokens_FullMethodName:         {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_DeleteToken_FullMethodName:        {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_DeregisterInstance_FullMethodName: {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_ListMembers_FullMethodName:        {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_RemoveMember_FullMethodName:       {RoleAdmin, rightAdmin, true, recordEntry, readsNothing},
	ztv1.AdminService_PromoteMember_FullMethodName:      {RoleAdmin, rightAdmin, true, recordedBefore, readsNothing},
	ztv1.AdminService_DemoteMember_FullMethodName:       {RoleAdmin, rightAdmin, true, recordedBefore, readsNothing},
	ztv1.AdminService_TransferLeadership_FullMethodName: {RoleAdmin, rightAdmin, true, recordedBefore, readsNothing},
	ztv1.AdminService_ListAdmins_FullMethodName:         {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_AddAdmin_FullMethodName:           {RoleAdmin, rightAdmin, true, recordEntry, readsNothing},
	ztv1.AdminService_RemoveAdmin_FullMethodName:        {RoleAdmin, rightAdmin, true, recordEntry, readsNothing},
	ztv1.AdminService_RenewAdmin_FullMethodName:         {RoleAdmin, rightViewer, true, recordJournal, readsNothing},
	ztv1.AdminService_GetCA_FullMethodName:              {RoleAdmin, rightViewer, true, recordNone, readsRedacted},
	ztv1.AdminService_ChangeCA_FullMethodName:           {RoleAdmin, rightAdmin, true, recordEntry, readsNothing},
	ztv1.AdminService_RenewIntermediate_FullMethodName:  {RoleAdmin, rightAdmin, true, recordedBefore, readsNothing},
	ztv1.AdminService_ListLogins_FullMethodName:         {RoleNobody, rightNone, false, recordNone, readsShared},
	ztv1.AdminService_Login_FullMethodName:              {RoleNobody, rightNone, true, recordEntry, readsNothing},
	ztv1.AdminService_Logout_FullMethodName:             {RoleAdmin, rightViewer, true, recordEntry, readsNothing},
	ztv1.AdminService_Block_FullMethodName:              {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_Unblock_FullMethodName:            {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_GetShadow_FullMethodName:          {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_ListDenied_FullMethodName:         {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_ListDecisions_FullMethodName:      {RoleAdmin, rightViewer, false, recordNone, readsOwn},
	ztv1.AdminService_CollectDecisions_FullMethodName:   {RoleAdmin, rightViewer, false, recordNone, readsOwn},
	ztv1.AdminService_GetTraffic_FullMethodName:         {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_ListPlaintext_FullMethodName:      {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_EndShadow_FullMethodName:          {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_Backup_FullMethodName:             {RoleAdmin, rightAdmin, true, recordedBefore, readsNothing},
	ztv1.AdminService_GetKeys_FullMethodName:            {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_RotateKey_FullMethodName:          {RoleAdmin, rightAdmin, true, recordEntry, readsNothing},
	ztv1.AdminService_DropKey_FullMethodName:            {RoleAdmin, rightAdmin, true, recordEntry, readsNothing},
	ztv1.AdminService_ListAudit_FullMethodName:          {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_ReadAudit_FullMethodName:          {RoleAdmin, rightViewer, false, recordNone, readsShared},
	ztv1.AdminService_ReadJournal_FullMethodName:        {RoleAdmin, rightAdmin, false, recordNone, readsNothing},
	ztv1.AdminService_AcceptJournal_FullMethodName:      {RoleAdmin, rightAdmin, true, recordEntry, readsNothing},
	ztv1.AdminService_ReadRefusals_FullMethodName:       {RoleAdmin, rightViewer, false, recordNone, readsOwn},
	ztv1.AdminService_GetServerInfo_FullMethodName:      {RoleAdmin, rightViewer, false, recordNone, readsShared},
	ztv1.AdminService_GetBudget_FullMethodName:          {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_ListExpectedCalls_FullMethodName:  {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_ListExposedPorts_FullMethodName:   {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_GetPublished_FullMethodName:       {RoleAdmin, rightViewer, true, recordNone, readsShared},
	ztv1.AdminService_SetCredential_FullMethodName:      {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_UndoCredential_FullMethodName:     {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_UnsetCredential_FullMethodName:    {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_RefreshCredential_FullMethodName:  {RoleAdmin, rightEditor, true, recordedBefore, readsNothing},
	ztv1.AdminService_RenewCertificates_FullMethodName:  {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_ListCredentials_FullMethodName:    {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_ListSessions_FullMethodName:       {RoleAdmin, rightViewer, false, recordNone, readsOwn},
	ztv1.AdminService_EndSessions_FullMethodName:        {RoleAdmin, rightEditor, true, recordEntry, readsNothing},
	ztv1.AdminService_ListAccessRequests_FullMethodName: {RoleAdmin, rightViewer, true, recordNone, readsOwn},
	ztv1.AdminService_RevokeAccess_FullMethodName:       {RoleAdmin, rightEditor, true, recordEntry, readsNothing},

	ztv1.NodeService_Enrol_FullMethodName:         {RoleNobody, rightNone, true, recordEntry, readsNothing},
	ztv1.NodeService_EnrolServer_FullMethodName:   {RoleNobody, rightNone, true, recordEntry, readsNothing},
	ztv1.NodeService_Return_FullMethodName:        {RoleNobody, rightNone, true, recordEntry, readsNothing},
	ztv1.NodeService_FindWorkload_FullMethodName:  {RoleNobody, rightNone, false, recordNone, readsNothing},
	ztv1.NodeService_Renew_FullMethodName:         {RoleNode, rightNone, false, recordJournal, readsNothing},
	ztv1.NodeService_IssueJWT_FullMethodName:      {RoleNode, rightNone, false, recordJournal, readsNothing},
	ztv1.NodeService_GetTrust_FullMethodName:      {RoleNode, rightNone, false, recordNone, readsNothing},
	ztv1.NodeService_Authorize_FullMethodName:     {RoleNode, rightNone, false, recordNone, readsNothing},
	ztv1.NodeService_Place_FullMethodName:         {RoleNode, rightNone, true, recordEntry, readsNothing},
	ztv1.NodeService_Leave_FullMethodName:         {RoleNode, rightNone, true, recordEntry, readsNothing},
	ztv1.NodeService_Confirm_FullMethodName:       {RoleNode, rightNone, false, recordNone, readsNothing},
	ztv1.NodeService_ReportTraffic_FullMethodName: {RoleNode, rightNone, false, recordNone, readsNothing},
	ztv1.NodeService_ReportPeople_FullMethodName:  {RoleNode, rightNone, false, recordNone, readsNothing},
	ztv1.NodeService_Deregister_FullMethodName:    {RoleNode, rightNone, true, recordEntry, readsNothing},
	// The decision records and the list of denials hold the verdicts.
	ztv1.NodeService_EvaluateConnections_FullMethodName: {RoleNode, rightNone, false, recordNone, readsNothing},
	// The values belong to the instance's configuration, and the audit log has the entries that grant them.
	ztv1.NodeService_WatchCredentials_FullMethodName: {RoleNode, rightNone, false, recordNone, readsNothing},

	ztv1.PeerService_Announce_FullMethodName:           {RoleServer, rightNone, true, recordEntry, readsNothing},
	ztv1.PeerService_Reseed_FullMethodName:             {RoleServer, rightNone, true, recordEntry, readsNothing},
	ztv1.PeerService_WatchProxies_FullMethodName:       {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_GetReading_FullMethodName:         {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_ListUpToDate_FullMethodName:       {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_ListLifetimes_FullMethodName:      {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_ListHostSockets_FullMethodName:    {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_ListDifferences_FullMethodName:    {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_ListDenials_FullMethodName:        {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_FindPeopleReport_FullMethodName:   {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_ReadDecisions_FullMethodName:      {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_ReadTraffic_FullMethodName:        {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_ListPlaintextCalls_FullMethodName: {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_FetchAudit_FullMethodName:         {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_AnchorJournal_FullMethodName:      {RoleServer, rightNone, true, recordEntry, readsNothing},
	ztv1.PeerService_PublishJWTKeys_FullMethodName:     {RoleServer, rightNone, true, recordEntry, readsNothing},
	ztv1.PeerService_RecordAccess_FullMethodName:       {RoleServer, rightNone, true, recordEntry, readsNothing},
	ztv1.PeerService_GetReport_FullMethodName:          {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_GetKeyReport_FullMethodName:       {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_GetIntermediate_FullMethodName:    {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_TakeKey_FullMethodName:            {RoleServer, rightNone, false, recordedBefore, readsNothing},
	ztv1.PeerService_ForgetKey_FullMethodName:          {RoleServer, rightNone, false, recordedBefore, readsNothing},

	ztv1.PeerService_ListCredentialHolders_FullMethodName: {RoleServer, rightNone, false, recordNone, readsNothing},
	ztv1.PeerService_StoreCredential_FullMethodName:       {RoleServer, rightNone, true, recordEntry, readsNothing},

	edgev1.LeaseService_HoldLeases_FullMethodName:         {RoleNode, rightNone, false, recordNone, readsNothing},
	edgev1.LeaseService_AuthorizeExtension_FullMethodName: {RoleNode, rightNone, false, recordNone, readsNothing},

	// A login writes nothing to the log, so that it works without a leader. The identity provider has the record.
	edgev1.LoginService_BeginLogin_FullMethodName:    {RoleNode, rightNone, false, recordNone, readsNothing},
	edgev1.LoginService_RelayCode_FullMethodName:     {RoleNode, rightNone, false, recordNone, readsNothing},
	edgev1.LoginService_RedeemTicket_FullMethodName:  {RoleNode, rightNone, false, recordNone, readsNothing},
	edgev1.LoginService_DescribeLogin_FullMethodName: {RoleNode, rightNone, false, recordNone, readsNothing},
	edgev1.LoginService_ExchangeToken_FullMethodName: {RoleNode, rightNone, false, recordNone, readsNothing},
	edgev1.LoginService_EndLogin_FullMethodName:      {RoleNode, rightNone, false, recordEntry, readsNothing},
	edgev1.LoginService_SignOut_FullMethodName:       {RoleNode, rightNone, false, recordNone, readsNothing},
	edgev1.LoginService_ReceiveLogout_FullMethodName: {RoleNode, rightNone, false, recordEntry, readsNothing},

	edgev1.AccessService_RequestAccess_FullMethodName: {RoleNode, rightNone, true, recordEntry, readsNothing},
	edgev1.AccessService_DecideAccess_FullMethodName:  {RoleNode, rightNone, true, recordEntry, readsNothing},
	edgev1.AccessService_ListAccess_FullMethodName:    {RoleNode, rightNone, true, recordNone, readsNothing},

	edgev1.SessionPeerService_FindSessions_FullMethodName:   {RoleServer, rightNone, false, recordNone, readsNothing},
	edgev1.SessionPeerService_GetLoginHealth_FullMethodName: {RoleServer, rightNone, false, recordNone, readsNothing},
	edgev1.SessionPeerService_HoldValues_FullMethodName:     {RoleServer, rightNone, false, recordNone, readsNothing},
	edgev1.SessionPeerService_ShareChecks_FullMethodName:    {RoleServer, rightNone, false, recordNone, readsNothing},
	edgev1.SessionPeerService_PushSessions_FullMethodName:   {RoleServer, rightNone, false, recordNone, readsNothing},
	edgev1.SessionPeerService_PullSessions_FullMethodName:   {RoleServer, rightNone, false, recordNone, readsNothing},

	edgev1.EdgePeerService_CommitEntry_FullMethodName: {RoleServer, rightNone, true, recordEntry, readsNothing},
}
