package released_test

import (
	"bytes"
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/crypto/acme"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/locate"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestDataDirectory reads the snapshot and the later log entries, and decrypts the secrets.
func TestDataDirectory(t *testing.T) { eachRelease(t, testDataDirectory) }

func testDataDirectory(t *testing.T, r release) {
	c := unpack(t, r)
	m, st := c.open(t, "d")
	golden(t, r, "state", recordsOf(t, st))
	equal(t, "the state hash, which servers of different versions compare", fmt.Sprintf("%x", [sha256.Size]byte(st.Hash())), r.stateHash)
	equal(t, "the saved node address", m.Dir.LoadAddresses().Node, r.nodeAddress)
	equal(t, "the number of JWT-SVID keys", len(must(m.LoadJWTKeys())(t)), len(st.JWTKeysOf(m.ID)))
	c.checkSecrets(t, m, st)

	token := must(identity.ParseToken(strings.TrimSpace(c.read(t, "unused.token"))))(t)
	stored, _ := st.Token(token.ID)
	equal(t, "the hash of the join token", token.Hash(), stored.GetSecretHash())
	equal(t, "the pin of the join token", token.Pin, identity.PinOf(m.Roots()[0]))

	keyring := credentials.NewKeyring(m.Keyring.Keys)
	for _, k := range st.LoginKeys().GetKeys() {
		public := publicKey(t, must(keyring.OpenSecret(st, credentials.LoginKeyPurpose(k.Id), k.SealedKey))(t))
		equal(t, "the login key", must(x509.MarshalPKIXPublicKey(public))(t), k.PublicKey)
	}

	// No API method returns the refresh tokens or the checks. Other tests verify that a server loads the same files.
	golden(t, r, "sessions", c.readSessions(t, m, st, "d/sessions"))
	if r.hasPeople {
		golden(t, r, "session-checks", c.readSessions(t, m, st, "d/sessions/checks"))
	}
}

// readSessions decrypts the files in a directory of sessions or of their checks.
func (c *cluster) readSessions(t *testing.T, m *datadir.Member, st *state.State, dir string) (sessions []*edgev1.Session) {
	keyring := credentials.NewKeyring(m.Keyring.Keys)
	for _, f := range slices.DeleteFunc(must(os.ReadDir(c.path(dir)))(t), os.DirEntry.IsDir) {
		_, sealed, _ := strings.Cut(c.read(t, dir+"/"+f.Name()), "\n")
		session := &edgev1.Session{}
		check(t, proto.Unmarshal(must(keyring.OpenSecret(st, credentials.NewPurpose("session", f.Name()), []byte(sealed)))(t), session))
		sessions = append(sessions, session)
	}
	return sessions
}

// TestSessionChecks checks that a released check is enough to end a login that exceeds maxUnchecked. The server lacks the
// sessions themselves, as if another server had kept them.
func TestSessionChecks(t *testing.T) {
	t.Parallel()
	for _, r := range releases {
		if !r.hasPeople {
			continue
		}
		c := unpack(t, r)
		m, st := c.open(t, "d")
		sessions := c.readSessions(t, m, st, "d/sessions")
		anna := sessions[slices.IndexFunc(sessions, func(s *edgev1.Session) bool { return s.Subject == "id-anna" })]
		for _, f := range slices.DeleteFunc(must(os.ReadDir(m.Dir.Sessions()))(t), os.DirEntry.IsDir) {
			check(t, os.Remove(c.path("d/sessions/"+f.Name())))
		}
		stopped := c.now
		c.now = func() time.Time { return stopped().Add(time.Hour) }
		api := c.serve(t, "d")
		poll.Wait(t, patience, "the server of "+r.commit+" ends Anna's login", poll.Equal(true, func() bool {
			records := must(api.ListAudit(t.Context(), &ztv1.ListAuditRequest{PageSize: 100}))(t).Records
			return slices.ContainsFunc(records, func(record *logv1.AuditRecord) bool {
				text := record.String()
				return strings.Contains(text, "maxUnchecked") && strings.Contains(text, anna.SessionKey)
			})
		}))
	}
}

// TestServer starts a server from the data directory, and queries the data that is stored outside the Raft log.
func TestServer(t *testing.T) { eachRelease(t, testServer) }

func testServer(t *testing.T, r release) {
	c, ctx := unpack(t, r), t.Context()
	issued, rejected := c.read(t, "d/issuance.log"), c.read(t, "d/refusals.log")
	_, st := c.open(t, "d")
	api := c.serve(t, "d")
	checkAPI(t, r, api)

	// Bob's session also has a file, but he has logged out.
	poll.Wait(t, patience, "the server lists the active session", poll.Equal("anna@corp.example", func() (users string) {
		for _, s := range must(api.ListSessions(ctx, &ztv1.ListSessionsRequest{}))(t).Sessions {
			users += s.Email
		}
		return users
	}))
	last, _ := st.AuditHead()
	golden(t, r, "audit", must(api.ListAudit(ctx, &ztv1.ListAuditRequest{Before: last + 1, PageSize: 100}))(t).Records)
	list := func(people bool) []*ztv1.DecisionRecord {
		stream := must(api.ListDecisions(ctx, &ztv1.ListDecisionsRequest{Since: timestamppb.New(c.now().Add(-time.Hour)), People: people}))(t)
		records := receive(t, stream, (*ztv1.ListDecisionsResponse).GetRecords)
		slices.SortStableFunc(records, func(a, b *ztv1.DecisionRecord) int { return a.First.AsTime().Compare(b.First.AsTime()) })
		return records
	}
	golden(t, r, "decisions", list(false))
	if r.hasPeople {
		golden(t, r, "people", list(true))
	}
	golden(t, r, "traffic", must(api.GetTraffic(ctx, &ztv1.GetTrafficRequest{Query: &ztv1.TrafficQuery{
		Window: durationpb.New(time.Hour), GroupBy: []ztv1.TrafficLabel{ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER, ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE},
	}}))(t).Rows)
	for want, lines := range map[string][][]byte{
		issued:   receive(t, must(api.ReadJournal(ctx, &ztv1.ReadJournalRequest{}))(t), (*ztv1.ReadJournalResponse).GetLines),
		rejected: receive(t, must(api.ReadRefusals(ctx, &ztv1.ReadRefusalsRequest{}))(t), (*ztv1.ReadRefusalsResponse).GetLines),
	} {
		if got := string(bytes.Join(lines, []byte("\n"))) + "\n"; !strings.HasPrefix(got, want) {
			t.Errorf("the journal has the lines\n%s\nwant them to start with\n%s", got, want)
		}
	}
}

// TestValuesBecomeBound checks that the released values stay usable, and are bound to their settings after the upgrade.
func TestValuesBecomeBound(t *testing.T) { eachRelease(t, testValuesBecomeBound) }

func testValuesBecomeBound(t *testing.T, r release) {
	c, ctx := unpack(t, r), t.Context()
	_, st := c.open(t, "d")
	api := c.serve(t, "d")
	for name, edit := range map[string][2]string{"pay": {"authorization", "idempotency-key"}, "crm": {"clientID: shop", "clientID: bank"}, "bucket": {"service: s3", "service: iam"}} {
		status := func() *ztv1.CredentialStatus {
			return must(api.ListCredentials(ctx, &ztv1.ListCredentialsRequest{Namespace: "shop", Name: name}))(t).Credentials[0]
		}
		released := st.CredentialValue("shop/" + name)
		equal(t, "the version of "+name, status().Version, released.Version)
		equal(t, "who set the value of "+name, status().SetBy, released.SetBy)
		equal(t, "when the value of "+name+" was set", status().SetAt.AsTime(), released.SetAt.AsTime())

		stored := must(api.GetDocument(ctx, &ztv1.GetDocumentRequest{Kind: spec.KindCredential, Namespace: "shop", Name: name}))(t)
		apply := func(text string) *ztv1.ApplyResponse {
			return must(api.Apply(ctx, &ztv1.ApplyRequest{Merge: true, Files: []*ztv1.File{{Name: "a.yaml", Content: []byte(text)}}}))(t)
		}
		text := spec.YAML(&spec.Document{Document: stored.Document.Document})
		edited := strings.Replace(text, edit[0], edit[1], 1)
		equal(t, "whether the edit of "+name+" announces a suspension",
			slices.ContainsFunc(apply(edited).Warnings, func(p *ztv1.Problem) bool { return p.Code == valuebinding.CodeExceeded }), true)
		equal(t, "the version of "+name+" after the edit", status().Version, 0)
		apply(text)
		equal(t, "the version of "+name+" after the edit is undone", status().Version, released.Version)
	}
}

// TestBackup restores a backup that was taken just before the server stopped, and compares the result with that
// server's data directory.
func TestBackup(t *testing.T) { eachRelease(t, testBackup) }

func testBackup(t *testing.T, r release) {
	c := unpack(t, r)
	must(controlplane.Restore(t.Context(), controlplane.RestoreConfig{
		DataDir: c.path("restored"), From: c.path("backup.ztbackup"), KEK: c.kek(), Logger: quiet, Now: c.now,
	}))(t)
	_, original := c.open(t, "d")
	m, restored := c.open(t, "restored")

	// A restore starts a new epoch with a new server. It discards the join tokens, the JWT-SVID keys, and the login keys.
	isServer := func(r *logv1.Record) bool { return r.GetServer() != nil }
	want := slices.DeleteFunc(recordsOf(t, original), func(r *logv1.Record) bool { return isServer(r) || r.GetToken() != nil || r.GetJwtKeys() != nil })
	want[0].GetHeader().LoginKeys, want[0].GetHeader().Epoch = nil, 1
	position := protocmp.IgnoreFields(&logv1.Header{}, "format", "index", "when", "epoch_id", "audit")
	if diff := cmp.Diff(want, slices.DeleteFunc(recordsOf(t, restored), isServer), protocmp.Transform(), position); diff != "" {
		t.Errorf("the state (-original +restored):\n%s", diff)
	}
	c.checkSecrets(t, m, restored)
	checkAPI(t, r, c.serve(t, "restored"))
}

// checkSecrets checks that each credential value still matches its stored binding, and that the values and the ACME
// keys can be decrypted.
func (c *cluster) checkSecrets(t *testing.T, m *datadir.Member, st *state.State) {
	keyring, index := credentials.NewKeyring(m.Keyring.Keys), must(view.NewCache().At(st))(t).Index
	values := map[string]string{}
	for d := range st.Documents(spec.KindCredential, "") {
		ref := spec.Ref{Namespace: d.Key.Namespace, Name: d.Key.Name}
		if v := credentials.Usable(st, index, ref); v != nil {
			values[ref.String()] = string(must(keyring.Open(st, v))(t))
		}
	}
	equal(t, "the credential values", values, map[string]string{
		"edge/client": "client-secret",
		"edge/corp":   c.read(t, "corp.crt") + c.read(t, "corp.key"),
		"shop/bucket": string(must(proto.Marshal(&ztv1.AWSKey{AccessKeyId: "EXAMPLEKEYID00000000", SecretAccessKey: []byte("bucket-secret")}))(t)),
		"shop/crm":    "crm-secret",
		"shop/pay":    "pay-secret",
	})

	chain, key, err := keyring.OpenCertificate(st, index, credentials.Certificate{Gateway: spec.Ref{Namespace: "edge", Name: "public"}, Host: "www.shop.example"})
	check(t, err)
	equal(t, "the names of the ACME certificate", must(tls.X509KeyPair(chain, key))(t).Leaf.DNSNames, []string{"www.shop.example"})
	account := st.ACMEAccount("edge/public", "https://acme.example/dir")
	key = must(keyring.OpenSecret(st, credentials.ACMEAccountPurpose(account.GetGateway(), account.GetDirectory()), account.GetSealedKey()))(t)
	equal(t, "the thumbprint of the ACME account", must(acme.JWKThumbprint(publicKey(t, key)))(t), account.Thumbprint)
}

func publicKey(t *testing.T, private []byte) crypto.PublicKey {
	return must(x509.ParsePKCS8PrivateKey(private))(t).(crypto.Signer).Public()
}

// checkAPI checks the documents, which include the Grant copy of an approval, and the access requests.
func checkAPI(t *testing.T, r release, api *client.Client) {
	golden(t, r, "documents", must(api.ListDocuments(t.Context(), &ztv1.ListDocumentsRequest{}))(t).Documents)
	golden(t, r, "access-requests", must(api.ListAccessRequests(t.Context(), &ztv1.ListAccessRequestsRequest{}))(t).Requests)
}

// TestMarkers reads the files that only a server with peers has, during a join or after a move or a divergence.
func TestMarkers(t *testing.T) { eachRelease(t, testMarkers) }

func testMarkers(t *testing.T, r release) {
	d := datadir.Dir(t.TempDir())
	check(t, os.CopyFS(string(d), os.DirFS(r.fixture("markers"))))
	equal(t, "the peers", d.LoadPeers(), []string{r.peer})

	token := must(identity.ParseToken(string(bytes.TrimSpace(must(os.ReadFile(d.Path("server.token")))(t)))))(t)
	public := must(x509.MarshalPKIXPublicKey(must(d.JoinKey(token))(t).Public()))(t)
	equal(t, "the hash of the key that resumes the join", fmt.Sprintf("%x", sha256.Sum256(public)), r.joinKeyHash)

	locator := locate.New(locate.Config{File: d.Unaware(), Members: func() map[string]string { return nil }, Logger: quiet, Now: time.Now})
	if locator.NoteMove(); locator.MaybeAlive(r.unaware).IsZero() {
		t.Error("the server in unaware.json is not treated as possibly alive")
	}

	err := d.CheckDiverged()
	for _, part := range []string{"entry 7", "aaaa", "bbbb", "s2, s3", "2026-01-02T03:04:05Z"} {
		if !errors.Is(err, store.ErrDiverged) || !strings.Contains(err.Error(), part) {
			t.Errorf("got %v, want a divergence with %q", err, part)
		}
	}
}
