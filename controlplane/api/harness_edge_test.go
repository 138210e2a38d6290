package api

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The objects that prepareGateway adds to a fixture.
const (
	fixtureGateway       = "edge/public"
	fixtureGrant         = "wiki/dba"
	fixtureAccessRequest = "0123456789abcdef"
	fixtureLoginKeyID    = "login"
)

// gatewayCaller is the instance of fixtureGateway.
var gatewayCaller = Principal{RoleNode, strings.Repeat("3", 32)}

// gatewayAuthors maps each logged method that a gateway calls to the author in its audit record. A logout is attributed
// to the gateway, because the editors of every namespace can read the audit log.
var gatewayAuthors = map[string]string{
	edgev1.LoginService_EndLogin_FullMethodName:       "spiffe://control.shop.example/" + gatewayCaller.String(),
	edgev1.LoginService_ReceiveLogout_FullMethodName:  "spiffe://control.shop.example/" + gatewayCaller.String(),
	edgev1.AccessService_RequestAccess_FullMethodName: "user:corp/anna",
	edgev1.AccessService_DecideAccess_FullMethodName:  "user:corp/ben",
}

// The provider's keys are inline and the visitors use CLI tokens, so no call contacts the provider.
const fixtureGatewayYAML = `apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: "https://idp.example", audiences: [api], jwks: {inline: '$KEYS'}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: corp}
spec: {hosts: ["*.corp.example"], certificate: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: public}
spec:
  listeners: [{host: "*.corp.example", namespaces: [wiki], certificate: corp}, {host: shop.example, acme: true}]
  acme: {directory: "https://ca.example/dir"}
  login: {provider: corp, host: login.corp.example, client: edge}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: wiki, name: wiki}
spec: {serves: [{name: db, port: 5432, protocol: tcp}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: wiki, name: dba}
spec:
  from: {gateways: [edge/public], users: {provider: corp, subjects: [anna]}}
  to: {services: [wiki], ports: [db]}
  onRequest: {approvers: {provider: corp, subjects: [ben]}}
`

// gatewayKey serves as both the cluster's login key and the provider's key.
var gatewayKey = sync.OnceValue(func() *ecdsa.PrivateKey {
	return orPanic(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
})

func orPanic[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func signWithGatewayKey(claims map[string]any) string {
	signer := orPanic(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: gatewayKey(), KeyID: fixtureLoginKeyID}}, nil))
	return orPanic(orPanic(signer.Sign(orPanic(json.Marshal(claims)))).CompactSerialize())
}

// cliVisit returns a visit to the login host with a user's CLI token.
func cliVisit(user string) *edgev1.Visit {
	return &edgev1.Visit{Host: "login.corp.example", Address: "192.0.2.7", Token: signWithGatewayKey(map[string]any{
		"iss": logintoken.Issuer("corp"), "aud": logintoken.CLIAudience(fixtureGateway), "sub": user, "exp": epoch.Add(time.Hour).Unix(),
		logintoken.SessionClaim: "session-" + user, logintoken.UserClaim: logintoken.UserKey(fixtureGateway, "corp", user), logintoken.SequenceClaim: 1,
	})}
}

// gatewayRequests returns a valid request for each logged method that needs prepareGateway.
func gatewayRequests() map[string]proto.Message {
	logout := signWithGatewayKey(map[string]any{
		"iss": "https://idp.example", "aud": "edge", "sub": "anna", "jti": "1", "iat": epoch.Unix(), "exp": epoch.Add(time.Minute).Unix(),
		"events": map[string]any{"http://schemas.openid.net/event/backchannel-logout": map[string]any{}},
	})
	return map[string]proto.Message{
		ztv1.AdminService_EndSessions_FullMethodName:       &ztv1.EndSessionsRequest{User: "anna"},
		ztv1.AdminService_RenewCertificates_FullMethodName: &ztv1.RenewCertificatesRequest{Gateway: fixtureGateway},
		ztv1.AdminService_RevokeAccess_FullMethodName:      &ztv1.RevokeAccessRequest{Id: fixtureAccessRequest},

		edgev1.LoginService_EndLogin_FullMethodName:       &edgev1.EndLoginRequest{Visit: cliVisit("anna"), Cli: true},
		edgev1.LoginService_ReceiveLogout_FullMethodName:  &edgev1.ReceiveLogoutRequest{Visit: &edgev1.Visit{Host: "login.corp.example"}, LogoutToken: logout},
		edgev1.AccessService_RequestAccess_FullMethodName: &edgev1.RequestAccessRequest{Visit: cliVisit("anna"), Cli: true, Grant: fixtureGrant, Reason: "again"},
		edgev1.AccessService_DecideAccess_FullMethodName: &edgev1.DecideAccessRequest{
			Visit: cliVisit("ben"), Cli: true, Id: fixtureAccessRequest, Action: logintoken.ActionApprove,
		},
	}
}

// noPeers is a cluster in which no other server keeps sessions.
type noPeers struct{}

func (noPeers) Addresses() map[string]string { return nil }

func (noPeers) Conn(string) (*grpc.ClientConn, error) { return nil, errors.New("no server is running") }

// idleFleet is a fleet in which nothing changes.
type idleFleet struct{ fleet }

func (idleFleet) Changed() <-chan struct{} { return nil }

// prepareGateway adds a gateway with a login and an instance, and a pending access request by anna, if the method needs
// them.
func (f *fixture) prepareGateway(t *testing.T, method string) {
	t.Helper()
	if gatewayRequests()[method] == nil {
		return
	}
	f.prepareCredentials(t, ztv1.AdminService_SetCredential_FullMethodName) // creates the key that seals the login key
	keyring, public := f.cfg.Credentials.Keyring, gatewayKey().Public()
	f.cfg.Proxies = idleFleet{}
	f.cfg.Logins = logins.New(logins.Config{
		Dir: t.TempDir(), State: f.log.State, Views: f.cfg.Views, Keyring: keyring, Peers: noPeers{}, Commit: f.CommitLoginEntry, Term: func() uint64 { return 1 },
		Tokens: tokens.New(tokens.Config{Logger: f.cfg.Logger, Now: f.cfg.Now, Metrics: prometheus.NewRegistry()}),
		Logger: f.cfg.Logger, Now: f.cfg.Now, Metrics: prometheus.NewRegistry(),
	})
	keys := orPanic(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: public, KeyID: fixtureLoginKeyID}}}))
	ctx := context.WithValue(t.Context(), callKey{}, call{principal: callers[RoleAdmin], method: "test"})
	if _, err := f.Apply(ctx, &ztv1.ApplyRequest{Files: files(strings.Replace(fixtureGatewayYAML, "$KEYS", string(keys), 1))}); err != nil {
		t.Fatal(err, status.Convert(err).Details())
	}
	st, later := f.log.State(), timestamppb.New(epoch.Add(time.Hour))
	sealed := orPanic(keyring.SealSecret(st, credentials.LoginKeyPurpose(fixtureLoginKeyID), orPanic(x509.MarshalPKCS8PrivateKey(gatewayKey()))))
	for _, e := range []*logv1.Entry{
		{Op: &logv1.Entry_PutLoginKeys{PutLoginKeys: &logv1.PutLoginKeys{Keys: []*logv1.LoginKey{{
			Id: fixtureLoginKeyID, PublicKey: orPanic(x509.MarshalPKIXPublicKey(public)), SealedKey: sealed, SignsFrom: timestamppb.New(epoch),
		}}}}},
		{Op: &logv1.Entry_PutAcmeCertificate{PutAcmeCertificate: &logv1.PutACMECertificate{Certificate: &logv1.ACMECertificate{
			Gateway: fixtureGateway, Host: "shop.example", Chain: []byte("chain"), SealedKey: sealed, NotAfter: later, RenewAt: later,
		}}}},
		{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
			Id: "gateway", Workload: fixtureGateway, SecretHash: hash32("gateway"), Expires: later,
		}}}},
		{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: "gateway", SecretHash: hash32("gateway"), Instance: &logv1.Instance{
			Id: gatewayCaller.Name, Workload: fixtureGateway, Address: "192.0.2.8", Agent: true, KeyHash: []byte("hash"),
		}}}},
		{Op: &logv1.Entry_RequestAccess{RequestAccess: &logv1.RequestAccess{Request: &logv1.AccessRequest{
			Id: fixtureAccessRequest, Grant: fixtureGrant, GrantHash: st.GrantHash(fixtureGrant), Gateway: fixtureGateway,
			Requester: &logv1.Person{Provider: "corp", Subject: "anna"}, Reason: "why", Duration: durationpb.New(time.Hour), Until: later,
		}}}},
	} {
		e.Format, e.Method = state.Format, "test"
		if r, err := f.log.Propose(t.Context(), e); err != nil || r.Err != nil {
			t.Fatalf("%v: %v, %v", e, err, r.Err)
		}
	}
	f.log.records, f.effects = nil, nil
}

// serviceOf returns the value that implements a method.
func (f *fixture) serviceOf(method string) any {
	switch {
	case strings.HasPrefix(method, "/"+edgev1.LoginService_ServiceDesc.ServiceName+"/"):
		return loginService{server: f.Server}
	case strings.HasPrefix(method, "/"+edgev1.AccessService_ServiceDesc.ServiceName+"/"):
		return accessService{s: f.Server}
	}
	return f.Server
}

// problemAsError returns the failure that a response reports to a gateway's visitor, or nil if there is none.
func problemAsError(resp any) error {
	r, ok := resp.(interface{ GetProblem() *edgev1.Problem })
	switch {
	case !ok || r.GetProblem() == nil:
		return nil
	case r.GetProblem().GetCode() == logintoken.ProblemUnavailable:
		return status.Error(codes.Unavailable, r.GetProblem().GetMessage())
	}
	return status.Error(codes.Unknown, r.GetProblem().GetMessage())
}
