package warnings

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mangle"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// newSnapshot returns the snapshot of a new cluster.
func newSnapshot(t *testing.T) *Snapshot {
	t.Helper()
	s := &Snapshot{State: state.New(), Now: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC), Claims: fakeClaims{}}
	s.Held = func(instance string) *ztv1.HeldProxy {
		if i := slices.IndexFunc(s.Proxies, func(p *ztv1.Proxy) bool { return p.Instance == instance }); i >= 0 {
			h := &ztv1.HeldProxy{Proxy: s.Proxies[i], Drains: &ztv1.ListenerDrains{DrainTime: durationpb.New(time.Hour)}}
			if h.Proxy.Connected && h.Proxy.Workload == "edge/public" {
				h.Drains.Listeners = 50
			}
			return h
		}
		return nil
	}
	s.Logins = func(*view.View) ([]logins.GatewayHealth, []string) { return nil, nil }
	commit(t, s, &logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{[]byte("root")}, SealedRootKey: []byte("sealed"), Admin: &logv1.Admin{Name: "root", Role: "admin"},
	}}})
	return s
}

// commit applies a log entry to the state and the view of a snapshot.
func commit(t *testing.T, s *Snapshot, e *logv1.Entry) {
	t.Helper()
	if e.GetApply() != nil {
		e.GetApply().ValidatedAt = s.State.Revision()
	}
	if e.GetPutAcmeCertificate() != nil && s.State.SealedCredentialKey() == nil {
		e.CredentialKey = &logv1.CredentialKey{Sealed: []byte("sealed"), Kek: "k"}
	}
	e.Format, e.When = state.FormatOf(e), timestamppb.New(s.Now)
	st, r := state.Apply(s.State, s.State.Index()+1, e)
	if r.Err != nil {
		t.Fatalf("%v: %v", e, r.Err)
	}
	v, err := view.NewCache().At(st)
	if err != nil {
		t.Fatal(err)
	}
	s.State, s.View = st, v
}

func keyOf(d *spec.Document) *logv1.Key {
	k := d.Key()
	return &logv1.Key{Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}
}

// store applies documents, each given as "Kind namespace/name fields". The edit function can add what validation rejects.
func store(t *testing.T, s *Snapshot, edit func(*spec.Document), documents ...string) {
	t.Helper()
	var text strings.Builder
	for _, d := range documents {
		words := strings.SplitN(d, " ", 3)
		namespace, name, _ := strings.Cut(words[1], "/")
		fmt.Fprintf(&text, "---\n{apiVersion: %s, kind: %s, metadata: {namespace: %s, name: %s}, spec: {%s}}\n", spec.APIVersion, words[0], namespace, name, words[2])
	}
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text.String())}})
	if err := problems.Err(); err != nil {
		t.Fatal(err)
	}
	apply := &logv1.Apply{}
	for _, d := range docs {
		edit(d)
		apply.Puts = append(apply.Puts, &logv1.Put{Key: keyOf(d), Document: spec.Canonical(d)})
	}
	commit(t, s, &logv1.Entry{Op: &logv1.Entry_Apply{Apply: apply}})
}

// enroll adds an instance with a connected proxy. The calls must be sorted by workload.
func enroll(t *testing.T, s *Snapshot, p *ztv1.Proxy) {
	t.Helper()
	p.Instance, p.Connected = fmt.Sprint("i", len(s.Proxies)), true
	hash := sha256.Sum256([]byte(p.Instance))
	commit(t, s, &logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
		Id: p.Instance, Workload: p.Workload, SecretHash: hash[:], Expires: timestamppb.New(s.Now.Add(time.Hour)),
	}}}})
	commit(t, s, &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: p.Instance, SecretHash: hash[:], Instance: &logv1.Instance{
		Id: p.Instance, Workload: p.Workload, Address: p.Address, ProvenAddress: p.Address, Agent: true, KeyHash: hash[:],
	}}}})
	s.Proxies = append(s.Proxies, p)
}

// fakeClaims reports a conflict and a foreign address for one instance.
type fakeClaims struct{ instance string }

func (c fakeClaims) Conflicts() map[string]*ztv1.InstanceConflict {
	return map[string]*ztv1.InstanceConflict{c.instance: {Holder: &ztv1.Claimant{}, Rejected: &ztv1.Claimant{}}}
}

func (c fakeClaims) Holders(i *logv1.Instance) []*ztv1.Claimant {
	if i.Id != c.instance {
		return nil
	}
	return []*ztv1.Claimant{{Session: "s", Source: i.Address}}
}

// fakeKeyring holds the expiration times of Credentials by name, and of ACME certificates by host.
type fakeKeyring map[string]time.Time

func (k fakeKeyring) Expiration(_ *state.State, _ *policy.Index, c *policy.Credential) credentials.Expiration {
	return credentials.Expiration{At: k[c.Ref.Name]}
}

func (k fakeKeyring) OpenCertificate(_ *state.State, _ *policy.Index, c credentials.Certificate) (chain, key []byte, err error) {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, nil, err
	}
	leaf := &x509.Certificate{DNSNames: []string{c.Host}, NotBefore: k[c.Host].Add(-90 * day), NotAfter: k[c.Host]}
	der, err := x509.CreateCertificate(rand.Reader, leaf, leaf, public, private)
	return []byte(mangle.PEM(der)), nil, err
}

// brokenMesh returns a snapshot with a cause for every warning that agingMesh does not provoke.
func brokenMesh(t *testing.T) *Snapshot {
	t.Helper()
	const (
		http      = "serves: [{name: http, port: 80, protocol: http}]"
		soon      = ", until: 2030-01-03T00:00:00Z"
		directory = "https://ca.example/directory"
	)
	s, bad := newSnapshot(t), mangle.PEM(mangle.Padded(mangle.CA(t, "bad", nil)))
	store(t, s, func(d *spec.Document) {
		switch d.Ref().Name {
		case "mesh":
			d.GetMesh().Federation = []*ztv1.FederatedTrustDomain{{TrustDomain: "bad.example", Bundle: bad}}
		case "ftp":
			d.GetService().External.Tls = &ztv1.ExternalTLS{Ca: bad}
		case "corp":
			d.GetIdentityProvider().Jwks = &ztv1.JWKS{Inline: `{"keys":[{"kty":"RSA"}]}`}
		}
	},
		"Mesh mesh/mesh trustDomain: shop.example, routing: address, quotas: [{namespaces: [lab], services: 1}], "+
			"networks: [{name: lab, cidrs: [10.9.0.0/16], routed: true, gateway: {addresses: [gateway.example:15443]}}]",
		`IdentityProvider mesh/corp issuer: "https://corp.example", audiences: [a], jwks: {uri: "https://corp.example/keys"}`,
		"Workload bank/teller ", "Workload shop/web instanceCA: {}", "Workload lab/db "+http,
		"Grant lab/db from: {workloads: [bank/teller, shop/web]}, to: {services: [db]}",

		"Workload shop/orders "+http, "Workload shop/cart "+http,
		"ServiceRoute shop/canary service: orders, rules: [{paths: [/some], to: [{service: orders}, {service: orders, subset: blue}]}, {to: [{service: orders, subset: canary}]}]",
		"ServiceRoute shop/beta service: cart, rules: [{to: [{service: cart, subset: beta}]}]",
		"Grant shop/temporary from: {workloads: [web, bank/teller]}, to: {services: [orders]}"+soon,
		`Exception shop/legacy finding: plaintext, subject: "orders:http", peers: [192.0.2.0/24], owner: o, reason: r`+soon,

		"Credential shop/key hosts: [pay.example], aws: {service: s3, region: eu-west-1}, source: {kubernetes: {cluster: east, secret: key}}",
		`Credential shop/token hosts: [crm.example], oauth: {tokenURL: "https://crm.example/token", clientID: web}`,
		"Service shop/pay external: {hosts: [pay.example], port: 443, credential: key}",
		"Service shop/crm external: {hosts: [crm.example], port: 443, credential: token, via: edge/exit}",
		"Service shop/ftp external: {hosts: [ftp.example], portRanges: [50000-50100]}",
		"Service shop/lost external: {hosts: [lost.example], port: 443, via: gone}",
		"Grant shop/outbound from: {workloads: [web]}, to: {services: [pay, crm, ftp]}",
		"Exception shop/reserved finding: reserved-address, subject: crm, peers: [127.0.0.1/32], owner: o, reason: r, until: 2040-01-01T00:00:00Z",

		"EdgeGateway edge/exit egress: {namespaces: [shop]}",
		`EdgeGateway edge/public acme: {directory: "`+directory+`"}, destinations: [{hosts: [db.example], ports: [5432]}], listeners: [`+
			"{host: missing.example, acme: true}, {host: expired.example, acme: true}, {host: expiring.example, acme: true}, {host: due.example, acme: true}]",
		"Service edge/db external: {hosts: [db.example], port: 5432, protocol: tcp}",
		"Grant edge/db from: {gateways: [public], anonymous: true}, to: {services: [db]}",
	)
	for _, p := range []*ztv1.Proxy{
		{Workload: "bank/teller", Address: "10.1.0.1", Pod: "east/bank/teller", SocketLoadBalancing: true},
		{Workload: "edge/public", Address: "10.1.0.2", EnvoyVersion: "1.39.3", Withheld: []string{"EdgeRoute shop/site"}},
		{Workload: "lab/db", Address: "10.9.0.1", Network: "lab"},
		{Workload: "shop/orders", Address: "10.1.0.3"},
		{Workload: "shop/web", Address: "10.1.0.4", Intercepts: true},
	} {
		enroll(t, s, p)
	}
	commit(t, s, &logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{{
		Cluster: "east", Namespace: "shop", Name: "checkout", Address: "10.96.0.1", Backends: []*logv1.KubernetesBackend{{Workload: "shop/orders"}},
	}}}}})
	keyring := fakeKeyring{"key": s.Now, "token": s.Now.Add(day)}
	for host, left := range map[string]time.Duration{"expired.example": -day, "expiring.example": day, "due.example": 50 * day} {
		keyring[host] = s.Now.Add(left)
		commit(t, s, &logv1.Entry{
			Op: &logv1.Entry_PutAcmeCertificate{PutAcmeCertificate: &logv1.PutACMECertificate{Certificate: &logv1.ACMECertificate{
				Gateway: "edge/public", Host: host, Directory: directory, Chain: []byte("chain"), SealedKey: []byte("sealed"),
				NotAfter: timestamppb.New(keyring[host]), RenewAt: timestamppb.New(s.Now),
				Failure: &logv1.ACMEFailure{Directory: directory, Message: "no such host", When: timestamppb.New(s.Now), NextAttempt: timestamppb.New(s.Now)},
			}}},
		})
	}
	s.Keyring, s.Claims = keyring, fakeClaims{s.Proxies[3].Instance}
	s.SourceFailure = func(credential string) (since time.Time, problem string) {
		return map[string]time.Time{"shop/key": s.Now}[credential], "no such Secret"
	}
	s.RevokedHolders = func() []*ztv1.CredentialHolder { return []*ztv1.CredentialHolder{{Credential: "shop/token"}} }
	s.Logins = func(*view.View) ([]logins.GatewayHealth, []string) {
		return []logins.GatewayHealth{{LoginHealth: &edgev1.LoginHealth{Gateway: "edge/public", Unchecked: 1, Refused: 1, Failure: "timeout"}}}, []string{"s2"}
	}
	s.Traffic = func() Traffic {
		return Traffic{
			Rows:      []*ztv1.TrafficRow{{Service: "shop/orders", Port: "http", Grant: "shop/temporary", Counts: &ztv1.TrafficCounts{Requests: 1}}},
			Plaintext: []*ztv1.PlaintextCalls{{Workload: "shop/orders", Port: "http", Caller: &ztv1.PlaintextCaller{Address: "192.0.2.1"}}},
		}
	}
	return s
}

// agingMesh returns the snapshot of an old cluster whose roots expire, and whose virtual addresses are used up.
func agingMesh(t *testing.T) *Snapshot {
	t.Helper()
	s := newSnapshot(t)
	store(t, s, func(d *spec.Document) {
		d.GetMesh().VirtualCidr = "240.77.0.0/30"
		d.GetMesh().Federation = []*ztv1.FederatedTrustDomain{{TrustDomain: "bank.example", Bundle: mangle.PEM(rootEnding(t, s.Now.Add(day)))}}
	}, "Mesh mesh/mesh trustDomain: shop.example")
	prepared, err := identity.NewAutomaticRoot("shop.example", identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }})
	if err != nil {
		t.Fatal(err)
	}
	change := &logv1.ChangeRoots{Replaces: s.State.RootsHash()}
	for i, der := range [][]byte{rootEnding(t, s.Now.Add(2*day)), prepared.Certificate().Raw, rootEnding(t, s.Now.Add(day))} {
		change.Roots = append(change.Roots, &logv1.Root{Certificate: der, SealedKey: []byte("sealed"), Since: timestamppb.New(s.Now), Prepared: i == 1})
	}
	commit(t, s, &logv1.Entry{Op: &logv1.Entry_ChangeRoots{ChangeRoots: change}})
	s.CanRotate, s.RootDependents = func() bool { return true }, func(*logv1.Root) int { return 1 }
	return s
}
