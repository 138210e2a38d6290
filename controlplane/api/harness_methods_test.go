package api

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The instance and server IDs in a fixture's state.
var (
	instanceID = strings.Repeat("1", 32)
	serverIDs  = []string{strings.Repeat("a", 32), strings.Repeat("b", 32), strings.Repeat("c", 32)}
)

// fixture is a server whose state contains one of every object that a call can refer to. All of its
// dependencies are fakes.
type fixture struct {
	*Server
	log *recordLog
	// effects lists the side effects that calls have had outside the log.
	effects []string
}

// recordLog is a log that keeps the audit records of its entries. If broken is set, it rejects every entry.
type recordLog struct {
	*fakeLog
	broken  bool
	records []*logv1.AuditRecord
	// overtaking, if not nil, is committed just before the next submitted entry, after that entry has been
	// validated.
	overtaking *logv1.Entry
}

func (l *recordLog) Submit(ctx context.Context, e *logv1.Entry) (apply.Submitted, error) {
	if l.broken {
		return nil, fmt.Errorf("%w: the disk", apierr.ErrNotRecorded)
	}
	if first := l.overtaking; first != nil {
		l.overtaking = nil
		if _, err := l.fakeLog.Submit(ctx, first); err != nil {
			return nil, err
		}
	}
	before := l.State()
	sub, err := l.fakeLog.Submit(ctx, e)
	if err == nil {
		e = proto.CloneOf(e)
		e.Format, e.When = state.FormatOf(e), timestamppb.New(epoch)
		_, r := state.Apply(before, before.Index()+1, e)
		l.records = append(l.records, r.Audit.Record)
	}
	return sub, err
}

func (l *recordLog) Propose(ctx context.Context, e *logv1.Entry) (state.Result, error) {
	sub, err := l.Submit(ctx, e)
	if err != nil {
		return state.Result{}, err
	}
	return sub.Wait(ctx)
}

func (l *recordLog) Watch(_ context.Context, f func(*state.State, state.Changes) error) error {
	return f(l.State(), state.Changes{})
}

// fixtureCluster is a cluster with three members. The first member is the server under test and is the
// leader.
type fixtureCluster struct {
	fakeCluster
	f *fixture
}

func (c fixtureCluster) Members() (out []*ztv1.Member) {
	none := uint64(0)
	for i, id := range serverIDs {
		out = append(out, &ztv1.Member{Id: id, Voter: i < 2, Leader: i == 0, Reachable: true, Lag: &none, ClusterAddress: "192.0.2.1:7402"})
	}
	return out
}

func (c fixtureCluster) act(what, id string) error {
	c.f.effects = append(c.f.effects, what+" "+id)
	return nil
}

func (c fixtureCluster) Add(_ context.Context, id, _ string) error { return c.act("add", id) }

func (c fixtureCluster) Promote(_ context.Context, id string) error {
	return c.act("promote", id)
}

func (c fixtureCluster) Demote(_ context.Context, id string) error { return c.act("demote", id) }

func (c fixtureCluster) Remove(_ context.Context, id string) error { return c.act("remove", id) }

func (c fixtureCluster) Transfer(_ context.Context, id string) error { return c.act("transfer", id) }

func (c fixtureCluster) Heard(string, uint32) {}

func (c fixtureCluster) Lowest() uint32 { return state.Format }

// fixtureIssuer records signing requests without signing anything. If the log is broken, it fails as if its
// issuance journal were broken too.
type fixtureIssuer struct {
	fakeIssuer
	f *fixture
}

func (i fixtureIssuer) sign(what string) ([][]byte, time.Time, error) {
	if i.f.log.broken {
		return nil, time.Time{}, fmt.Errorf("journal: write: the disk")
	}
	i.f.effects = append(i.f.effects, "sign "+what)
	return [][]byte{{1}}, epoch.Add(time.Hour), nil
}

func (i fixtureIssuer) NonceAllows(string, []byte) bool { return true }

func (i fixtureIssuer) Roots() [][]byte { return nil }

func (i fixtureIssuer) Node(context.Context, []byte, string) ([][]byte, time.Time, error) {
	return i.sign("node")
}

func (i fixtureIssuer) Admin(context.Context, []byte, string, time.Duration) ([][]byte, time.Time, error) {
	return i.sign("admin")
}

func (i fixtureIssuer) KeyFor([]string) (string, []byte, error) { return "kek", []byte("k"), nil }

func (i fixtureIssuer) KeyHash(csr []byte) ([]byte, error) {
	if r := returning(); string(csr) == string(r.req.NodeCsr) {
		return r.key, nil
	}
	return []byte("hash"), nil
}

func (i fixtureIssuer) NewToken(string) (string, string, []byte, error) {
	return "zt1", "new", hash32("new"), nil
}

func (i fixtureIssuer) ParseToken(token string) (string, []byte, error) {
	return token, hash32(token), nil
}

func (i fixtureIssuer) JWT(context.Context, string, string, []string, string, time.Duration) (string, time.Time, error) {
	_, notAfter, err := i.sign("jwt")
	return "jwt", notAfter, err
}

func (i fixtureIssuer) Intermediate(context.Context, []byte, string) ([]byte, error) {
	_, _, err := i.sign("intermediate")
	return []byte{1}, err
}

func (i fixtureIssuer) Workload([]byte, string, string, time.Duration) ([][]byte, time.Time, error) {
	return i.sign("workload")
}

// Report names callers[RoleServer] as the leader, because only the leader may distribute keys.
func (c fixtureCluster) Report() *ztv1.GetReportResponse {
	return &ztv1.GetReportResponse{Leader: serverIDs[1]}
}

// fixtureKeys simulates two keys that are present on all servers. The first key seals the root key.
type fixtureKeys struct {
	Keys
	f *fixture
}

func (k fixtureKeys) Current(*state.State) string { return "k1" }

func (k fixtureKeys) Local(context.Context, bool) *ztv1.ServerKeys {
	return &ztv1.ServerKeys{Server: serverIDs[0], Source: sourceFile, KeyIds: []string{"k1", "k2"}}
}

func (k fixtureKeys) Servers(context.Context, bool) (out []*ztv1.ServerKeys) {
	for _, id := range serverIDs {
		out = append(out, &ztv1.ServerKeys{Server: id, Source: sourceFile, KeyIds: []string{"k1", "k2"}})
	}
	return out
}

func (k fixtureKeys) act(what string) error {
	k.f.effects = append(k.f.effects, what)
	return nil
}

func (k fixtureKeys) Take(context.Context, string, []byte) error { return k.act("take key") }

func (k fixtureKeys) Forget(context.Context, string) error { return k.act("forget key") }

func (k fixtureKeys) ForgetAt(context.Context, string, string) (*ztv1.ServerKeys, error) {
	return &ztv1.ServerKeys{}, k.act("forget key")
}

func (k fixtureKeys) Reseal(st *state.State, _ string) (*logv1.ReplaceRootKey, error) {
	return &logv1.ReplaceRootKey{SealedRootKey: []byte("sealed"), Replaces: hash32(string(st.SealedRootKey()))}, nil
}

// fixtureCA implements CA.
type fixtureCA struct{ f *fixture }

func (fixtureCA) NewRoot(context.Context, string) (*logv1.Root, error) {
	return &logv1.Root{Certificate: []byte("new"), SealedKey: []byte("sealed")}, nil
}

func (fixtureCA) Trust(*state.State) string { return "" }

func (c fixtureCA) Intermediate(_ context.Context, renew bool) (*ztv1.GetIntermediateResponse, error) {
	if renew {
		c.f.effects = append(c.f.effects, "renew intermediate")
	}
	return &ztv1.GetIntermediateResponse{Intermediate: &ztv1.Intermediate{Server: serverIDs[0]}}, nil
}

func (c fixtureCA) Intermediates(ctx context.Context, _ string, renew bool) []*ztv1.GetIntermediateResponse {
	own, _ := c.Intermediate(ctx, renew)
	return []*ztv1.GetIntermediateResponse{own}
}

func hash32(s string) []byte { h := sha256.Sum256([]byte(s)); return h[:] }

func newFixture(t *testing.T) *fixture {
	t.Helper()
	l := &recordLog{fakeLog: newFakeLog(t)}
	l.autoCommit = true
	f := &fixture{Server: newServer(l), log: l}
	f.cfg.Cluster, f.cfg.Issuer = fixtureCluster{f: f}, fixtureIssuer{f: f}
	f.cfg.ServerID, f.cfg.Refusals, f.cfg.Keys, f.cfg.CA = serverIDs[0], noRefusals{}, fixtureKeys{f: f}, fixtureCA{f}
	f.cfg.Backup = func(out io.Writer, _ *state.State) error { f.effects = append(f.effects, "backup"); return nil }
	propose := func(e *logv1.Entry) {
		t.Helper()
		e.Format, e.Method = state.Format, "test"
		if r, err := l.Propose(t.Context(), e); err != nil || r.Err != nil {
			t.Fatalf("%v: %v, %v", e, err, r.Err)
		}
	}
	for _, id := range serverIDs {
		propose(&logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: id, ClusterAddress: "192.0.2.1:7402"}}}})
	}
	propose(&logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "eve", Role: "viewer"}}}})
	propose(&logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{
		Name: "guest", Role: "viewer", Bound: true, KeyHashes: [][]byte{[]byte("hash")}, Login: "corp/guest", Expires: timestamppb.New(epoch.Add(time.Hour)),
	}}}})
	ctx := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleAdmin, Name: "root"}, method: "test"})
	for _, req := range []*ztv1.ApplyRequest{
		{Files: files(workloadYAML("shop", "web"))},
		{Files: files(workloadYAML("shop", "web") + workloadYAML("shop", "orders") + grantYAML("shop", "g", "web", "orders", "/*"))},
		{Files: files(workloadYAML("shop", "web")), Shadow: true},
	} {
		if _, err := f.Apply(ctx, req); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := f.Block(ctx, &ztv1.BlockRequest{Namespace: "shop", Name: "b", Block: &ztv1.Block{Services: []string{"web"}, Reason: "why"}}); err != nil {
		t.Fatal(err)
	}
	for id, token := range map[string]*logv1.Token{"one": {Workload: "shop/web"}, "two": {Workload: "shop/web"}, "server": {Server: true}} {
		token.Id, token.SecretHash, token.Expires = id, hash32(id), timestamppb.New(epoch.Add(time.Hour))
		propose(&logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: token}}})
	}
	propose(&logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: "one", SecretHash: hash32("one"), Instance: &logv1.Instance{
		Id: instanceID, Workload: "shop/web", Address: "192.0.2.7", Agent: true, KeyHash: []byte("hash"),
	}}}})
	for _, id := range serverIDs {
		propose(&logv1.Entry{Op: &logv1.Entry_AnchorJournal{AnchorJournal: &logv1.AnchorJournal{Server: id, Lines: 1, Hash: hex.EncodeToString(hash32("1"))}}})
	}
	l.records, f.effects = nil, nil
	return f
}

// noRefusals discards the records of rejected calls.
type noRefusals struct{ Refusals }

func (noRefusals) Refused(string, string, string, codes.Code, string) {}

// requests returns a valid request for each method that must be logged.
func requests(f *fixture) map[string]proto.Message {
	_, token := annasToken()
	revision := f.log.State().Revision()
	all := map[string]proto.Message{
		ztv1.AdminService_Apply_FullMethodName:              &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "new")), Merge: true},
		ztv1.AdminService_Rollback_FullMethodName:           &ztv1.RollbackRequest{Revision: firstRevision(f)},
		ztv1.AdminService_CreateToken_FullMethodName:        &ztv1.CreateTokenRequest{Workload: "shop/web"},
		ztv1.AdminService_DeleteToken_FullMethodName:        &ztv1.DeleteTokenRequest{Id: "two"},
		ztv1.AdminService_DeregisterInstance_FullMethodName: &ztv1.DeregisterInstanceRequest{Instance: instanceID},
		ztv1.AdminService_RemoveMember_FullMethodName:       &ztv1.RemoveMemberRequest{Id: serverIDs[2]},
		ztv1.AdminService_PromoteMember_FullMethodName:      &ztv1.PromoteMemberRequest{Id: serverIDs[2]},
		ztv1.AdminService_DemoteMember_FullMethodName:       &ztv1.DemoteMemberRequest{Id: serverIDs[2]},
		ztv1.AdminService_TransferLeadership_FullMethodName: &ztv1.TransferLeadershipRequest{Id: serverIDs[1]},
		ztv1.AdminService_AddAdmin_FullMethodName:           &ztv1.AddAdminRequest{Name: "bob", Role: "viewer", Csr: []byte("csr")},
		ztv1.AdminService_RemoveAdmin_FullMethodName:        &ztv1.RemoveAdminRequest{Name: "eve"},
		ztv1.AdminService_Login_FullMethodName:              &ztv1.LoginRequest{Token: token, Csr: []byte("csr")},
		ztv1.AdminService_Logout_FullMethodName:             &ztv1.LogoutRequest{},
		ztv1.AdminService_Block_FullMethodName:              &ztv1.BlockRequest{Namespace: "shop", Name: "c", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "why"}},
		ztv1.AdminService_SetCredential_FullMethodName:      &ztv1.SetCredentialRequest{Credential: "shop/key", Value: []byte("new")},
		ztv1.AdminService_RefreshCredential_FullMethodName:  &ztv1.RefreshCredentialRequest{Credential: "shop/sourced"},
		ztv1.AdminService_UndoCredential_FullMethodName:     &ztv1.UndoCredentialRequest{Credential: "shop/key"},
		ztv1.AdminService_UnsetCredential_FullMethodName:    &ztv1.UnsetCredentialRequest{Credential: "shop/key"},
		ztv1.PeerService_StoreCredential_FullMethodName:     f.storeRequest(),
		ztv1.AdminService_Unblock_FullMethodName:            &ztv1.UnblockRequest{Namespace: "shop", Name: "b"},
		ztv1.AdminService_EndShadow_FullMethodName:          &ztv1.EndShadowRequest{Namespace: "shop"},
		ztv1.AdminService_Backup_FullMethodName:             &ztv1.BackupRequest{},
		ztv1.AdminService_RotateKey_FullMethodName:          &ztv1.RotateKeyRequest{To: "k2"},
		ztv1.AdminService_RenewAdmin_FullMethodName:         &ztv1.RenewAdminRequest{Csr: []byte("csr")},
		ztv1.AdminService_ChangeCA_FullMethodName:           &ztv1.ChangeCARequest{Step: "prepare"},
		ztv1.AdminService_RenewIntermediate_FullMethodName:  &ztv1.RenewIntermediateRequest{},
		ztv1.AdminService_DropKey_FullMethodName:            &ztv1.DropKeyRequest{KeyId: "k2"},
		ztv1.PeerService_TakeKey_FullMethodName:             &ztv1.TakeKeyRequest{KeyId: "k3", Key: []byte("k")},
		ztv1.PeerService_ForgetKey_FullMethodName:           &ztv1.ForgetKeyRequest{KeyId: "k2"},
		ztv1.AdminService_AcceptJournal_FullMethodName:      &ztv1.AcceptJournalRequest{Server: serverIDs[1], Reason: "why"},

		ztv1.NodeService_Enrol_FullMethodName:       &ztv1.EnrolRequest{Token: "two", Workload: "shop/web", Instance: strings.Repeat("2", 32), NodeCsr: []byte("csr")},
		ztv1.NodeService_EnrolServer_FullMethodName: &ztv1.EnrolServerRequest{Token: "server", Server: strings.Repeat("d", 32), IntermediateCsr: []byte("csr"), Format: state.Format},
		ztv1.NodeService_Renew_FullMethodName:       &ztv1.RenewRequest{NodeCsr: []byte("csr"), SvidCsr: []byte("csr")},
		ztv1.NodeService_Return_FullMethodName:      returning().req,
		ztv1.NodeService_IssueJWT_FullMethodName:    &ztv1.IssueJWTRequest{Audiences: []string{"cloud"}},
		ztv1.NodeService_Place_FullMethodName:       &ztv1.PlaceRequest{Zone: "z1"},
		ztv1.NodeService_Leave_FullMethodName:       &ztv1.LeaveRequest{},
		ztv1.NodeService_Deregister_FullMethodName:  &ztv1.DeregisterRequest{},

		ztv1.PeerService_Announce_FullMethodName: &ztv1.AnnounceRequest{Server: &ztv1.Server{
			Id: serverIDs[1], AdminAddress: "192.0.2.9:1", NodeAddress: "192.0.2.9:2", ClusterAddress: "192.0.2.9:3", Format: state.Format,
		}},
		ztv1.PeerService_Reseed_FullMethodName: &ztv1.ReseedRequest{Lost: serverIDs[1], Server: strings.Repeat("e", 32)},
		ztv1.PeerService_AnchorJournal_FullMethodName: &ztv1.AnchorJournalRequest{
			Lines: 2, Hash: hex.EncodeToString(hash32("2")), AfterLines: 1, AfterHash: hex.EncodeToString(hash32("1")),
		},
		ztv1.PeerService_PublishJWTKeys_FullMethodName: &ztv1.PublishJWTKeysRequest{Keys: []*ztv1.JWTKey{{Id: "1", PublicKey: []byte("k"), Until: timestamppb.New(epoch)}}},
		ztv1.PeerService_RecordAccess_FullMethodName:   &ztv1.RecordAccessRequest{Who: "admin/root", From: "192.0.2.7", Method: ztv1.PeerService_RecordAccess_FullMethodName, Kind: fmt.Sprint(revision)},

		edgev1.EdgePeerService_CommitEntry_FullMethodName: &edgev1.CommitEntryRequest{Entry: logoutEntry()},
	}
	maps.Copy(all, gatewayRequests())
	return all
}

// firstRevision returns the oldest revision that the state keeps.
func firstRevision(f *fixture) (first uint64) {
	for r := range f.log.State().Revisions(0) {
		if first == 0 || r.Revision < first {
			first = r.Revision
		}
	}
	return first
}

// callers maps each role to the principal that calls its methods.
var callers = map[Role]Principal{
	RoleNobody: {}, RoleAdmin: {RoleAdmin, "root"}, RoleNode: {RoleNode, instanceID}, RoleServer: {RoleServer, serverIDs[1]},
}

// invoke calls a method through the interceptors, using a principal with the required role.
func (f *fixture) invoke(t *testing.T, name string, req proto.Message) error {
	t.Helper()
	caller := callers[methods[name].caller]
	if name == ztv1.AdminService_Logout_FullMethodName {
		caller.Name = "guest"
	}
	if isLoginCall(name) {
		caller = gatewayCaller
	}
	return f.invokeAs(t, caller, name, req)
}

func (f *fixture) invokeAs(t *testing.T, p Principal, name string, req proto.Message) error {
	t.Helper()
	who := func(context.Context) (call, error) {
		c := call{principal: p, address: "192.0.2.7"}
		if p.Role == RoleNode || p.Name == "guest" {
			c.key = []byte("hash")
		}
		return c, nil
	}
	short := name[strings.LastIndexByte(name, '/')+1:]
	method := reflect.ValueOf(f.serviceOf(name)).MethodByName(short)
	ctx := metadata.NewIncomingContext(t.Context(), nil)
	if method.Type().NumIn() == 2 && method.Type().In(0) != reflect.TypeFor[context.Context]() { // a streaming method takes (request, stream)
		info := &grpc.StreamServerInfo{FullMethod: name}
		return f.stream(who)(f.Server, &fakeStream{ctx: ctx}, info, func(_ any, s grpc.ServerStream) error {
			return f.Backup(req.(*ztv1.BackupRequest), &grpc.GenericServerStream[ztv1.BackupRequest, ztv1.BackupResponse]{ServerStream: s})
		})
	}
	resp, err := f.unary(who)(ctx, req, &grpc.UnaryServerInfo{FullMethod: name}, func(ctx context.Context, req any) (any, error) {
		out := method.Call([]reflect.Value{reflect.ValueOf(ctx), reflect.ValueOf(req)})
		err, _ := out[1].Interface().(error)
		return out[0].Interface(), err
	})
	if err != nil && resp != nil {
		t.Errorf("%s: response %v together with error %v", name, resp, err)
	}
	if err != nil {
		return err
	}
	return problemAsError(resp)
}

// allowLogins lets anna log in.
func (f *fixture) allowLogins(t *testing.T) {
	t.Helper()
	keys, _ := annasToken()
	ctx := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleAdmin, Name: "root"}, method: "test"})
	if _, err := f.Apply(ctx, &ztv1.ApplyRequest{Files: files(`apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: corp, audiences: [ztmesh], jwks: {inline: '` + keys + `'}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, adminLogins: [{users: {provider: corp, subjects: [anna]}, role: viewer}]}
`)}); err != nil {
		t.Fatal(err)
	}
	f.cfg.Tokens = tokens.New(tokens.Config{Logger: f.cfg.Logger, Now: f.cfg.Now, Metrics: prometheus.NewRegistry()})
	f.log.records = nil
}

// annasToken returns an identity provider's keys as a JWK Set, and a JWT for anna.
var annasToken = sync.OnceValues(func() (keys, token string) {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		panic(err)
	}
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: private}, nil)
	if err != nil {
		panic(err)
	}
	signed, err := signer.Sign(fmt.Appendf(nil, `{"iss": "corp", "aud": "ztmesh", "sub": "anna", "exp": %d}`, epoch.Add(time.Hour).Unix()))
	if err != nil {
		panic(err)
	}
	if token, err = signed.CompactSerialize(); err != nil {
		panic(err)
	}
	set, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: public}}})
	if err != nil {
		panic(err)
	}
	return string(set), token
})

// loginOf returns the admin name that was assigned to anna's login.
func loginOf(f *fixture) string {
	for a := range f.log.State().Admins() {
		if a.Login == "corp/anna" {
			return a.Name
		}
	}
	return ""
}

// fakeStream discards the messages that the server sends.
type fakeStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s *fakeStream) Context() context.Context { return s.ctx }

func (s *fakeStream) SendMsg(any) error { return nil }

// prepareCredentials adds what the given method needs, if it is a method for Credentials: a key-encryption key, the
// Credential shop/key with a value, and the Credential shop/sourced without one.
func (f *fixture) prepareCredentials(t *testing.T, method string) {
	t.Helper()
	if !strings.HasSuffix(method, "Credential") {
		return
	}
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	kek := atrest.NewKEK()
	keks, err := atrest.NewKEKs(kek)
	check(keks, err)
	sealed, err := kek.Seal("root", "shop.example", []byte("key"))
	check(sealed, err)
	r, err := f.log.Propose(t.Context(), &logv1.Entry{Format: state.Format, Method: "test", Op: &logv1.Entry_ReplaceRootKey{
		ReplaceRootKey: &logv1.ReplaceRootKey{SealedRootKey: sealed, Replaces: hash32(string(f.log.State().SealedRootKey()))},
	}})
	check(r, err)
	check(r, r.Err)
	f.cfg.Credentials = &Credentials{Keyring: credentials.NewKeyring(func() atrest.KEKs { return keks }), Sources: &credentials.Sources{}}
	f.cfg.Credentials.Refresh = func(context.Context, spec.Ref) (problem, hint string, err error) {
		f.effects = append(f.effects, "read a source")
		return "", "", nil
	}
	ctx := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleAdmin, Name: "root"}, method: "test"})
	check(f.Apply(ctx, &ztv1.ApplyRequest{Merge: true, Files: files(`apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: key}
spec: {hosts: [a.example], header: {name: x-api-key}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: sourced}
spec: {hosts: [a.example], header: {name: x-api-key}, source: {vault: {path: kv/a}}}
`)}))
	if strings.HasSuffix(method, "UndoCredential") {
		check(f.SetCredential(ctx, &ztv1.SetCredentialRequest{Credential: "shop/key", Value: []byte("older")}))
	}
	check(f.SetCredential(ctx, &ztv1.SetCredentialRequest{Credential: "shop/key", Value: []byte("old")}))
	f.log.records = nil
}

// storeRequest returns a request that stores the value of shop/sourced.
func (f *fixture) storeRequest() *ztv1.StoreCredentialRequest {
	req := &ztv1.StoreCredentialRequest{Credential: "shop/sourced", Value: []byte("new")}
	if v, err := f.cfg.Views.At(f.log.State()); err == nil {
		binding, _ := v.Index.Binding(spec.Ref{Namespace: "shop", Name: "sourced"})
		req.Binding = binding.Token()
	}
	return req
}

// returningInstance is an instance of shop/web that calls NodeService.Return.
type returningInstance struct {
	root []byte // the DER-encoded root that signed the instance's certificate
	key  []byte // SHA-256 hash of the instance's public key
	req  *ztv1.ReturnRequest
}

var returning = sync.OnceValue(func() returningInstance {
	const id = "33333333333333333333333333333333"
	must := func(err error) {
		if err != nil {
			panic(err)
		}
	}
	root, err := identity.NewRoot("shop.example", identity.Signing{Now: func() time.Time { return epoch }, Log: func(identity.Issuance) error { return nil }})
	must(err)
	key, err := identity.NewKey()
	must(err)
	chain, err := root.IssueNode(key.Public(), id)
	must(err)
	pair, err := identity.NewKeyPair(key, chain)
	must(err)
	hash, err := identity.KeyHash(key.Public())
	must(err)
	proof, err := nodeclient.Prove(identity.KeyClaim{
		Purpose: "return", Cluster: "shop.example", Workload: "shop/web", Instance: id, NodeKey: hash, SignedAt: epoch,
	}, pair.TLS())
	must(err)
	return returningInstance{root.Certificate().Raw, hash, &ztv1.ReturnRequest{Instance: id, Proof: proof, NodeCsr: []byte("returning")}}
})

// enrollReturning enrolls the instance that later calls NodeService.Return.
func (f *fixture) enrollReturning(t *testing.T) {
	t.Helper()
	r := returning()
	for _, e := range []*logv1.Entry{
		{Op: &logv1.Entry_ChangeRoots{ChangeRoots: &logv1.ChangeRoots{
			Roots: []*logv1.Root{{Certificate: r.root, SealedKey: []byte("k"), Since: timestamppb.New(epoch)}}, Replaces: f.log.State().RootsHash(),
		}}},
		{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: "two", SecretHash: hash32("two"), Instance: &logv1.Instance{
			Id: r.req.Instance, Workload: "shop/web", Address: "192.0.2.8", Agent: true, KeyHash: r.key,
		}}}},
	} {
		if result, err := f.log.Propose(t.Context(), e); err != nil || result.Err != nil {
			t.Fatal(err, result.Err)
		}
	}
	f.log.records, f.effects = nil, nil
}
