package state_test

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	public    = "edge/public"
	public2   = "edge/public2" // has the other gateway's name as a prefix
	directory = "https://ca.example/dir"
)

var (
	anna = &logv1.Person{Provider: "corp", Subject: "4711", Name: "anna@corp.example"}
	ben  = &logv1.Person{Provider: "corp", Subject: "ben"}
)

func withGateways(t testing.TB) *cluster {
	c := newCluster(t)
	e := c.put(doc("EdgeGateway", "edge", "public", "1"), doc("EdgeGateway", "edge", "public2", "1"),
		doc("Grant", "shop", "dba", "1"), doc("Grant", "shop", "ops", "1"), doc("Grant", "wiki", "dba", "1"))
	e.Method = "apply" // starts the audit chain
	c.must(e)
	return c
}

func (c *cluster) in(d time.Duration) *timestamppb.Timestamp { return timestamppb.New(c.now.Add(d)) }

// after advances the clock, and applies an entry that changes nothing by itself.
func (c *cluster) after(d time.Duration) state.Result {
	c.now = c.now.Add(d)
	return c.must(&logv1.Entry{Op: &logv1.Entry_Access{Access: &logv1.Access{}}})
}

// rejects applies an entry that has to fail with the given error and change nothing.
func (c *cluster) rejects(what string, e *logv1.Entry, want error) {
	c.t.Helper()
	before := c.s
	r := c.apply(e)
	if d := state.Diff(before, c.s); !errors.Is(r.Err, want) || !d.Empty() || !bytes.Equal(before.SealedCredentialKey(), c.s.SealedCredentialKey()) {
		c.t.Fatalf("%s: got %v and the changes %+v, want %v and no change", what, r.Err, d, want)
	}
	if got := state.Rejection(r.Outcome(), r.Err.Error()); !errors.Is(got, want) || got.Error() != r.Err.Error() {
		c.t.Errorf("%s: another server sees the error %v as %v", what, r.Err, got)
	}
}

// sealed adds a credential key to an entry if the cluster has none.
func (c *cluster) sealed(e *logv1.Entry) *logv1.Entry {
	if len(c.s.SealedCredentialKey()) == 0 {
		e.CredentialKey = &logv1.CredentialKey{Sealed: []byte("sealed key"), Kek: "k1"}
	}
	return e
}

func (c *cluster) loginKeys(ids ...string) *logv1.Entry {
	op := &logv1.PutLoginKeys{Replaces: c.s.LoginKeys().GetVersion()}
	for _, id := range ids {
		op.Keys = append(op.Keys, &logv1.LoginKey{Id: id, PublicKey: []byte("public"), SealedKey: []byte("sealed"), SignsFrom: c.in(0), PublishedUntil: c.in(time.Hour)})
	}
	return c.sealed(&logv1.Entry{Op: &logv1.Entry_PutLoginKeys{PutLoginKeys: op}})
}

// end returns an entry in which anna ends the logins with the given keys.
func (c *cluster) end(gateway string, sequence uint64, d time.Duration, keys ...string) *logv1.Entry {
	op := &logv1.EndLogins{Cause: logv1.EndCause_END_CAUSE_LOGOUT}
	for _, k := range keys {
		op.Ends = append(op.Ends, &logv1.LoginEnd{Login: &logv1.EndedLogin{Gateway: gateway, Key: k, Sequence: sequence, Until: c.in(d)}, User: anna})
	}
	return &logv1.Entry{Who: state.Who(anna), Op: &logv1.Entry_EndLogins{EndLogins: op}}
}

func (c *cluster) account(gateway string) *logv1.Entry {
	return c.sealed(&logv1.Entry{Op: &logv1.Entry_PutAcmeAccount{PutAcmeAccount: &logv1.PutACMEAccount{
		Account:  &logv1.ACMEAccount{Gateway: gateway, Directory: directory, SealedKey: []byte("sealed"), Url: "https://ca.example/1", Thumbprint: "abc"},
		Replaces: c.s.ACMEAccount(gateway, directory).GetVersion(),
	}}})
}

func (c *cluster) certificate(gateway, host string) *logv1.Entry {
	return c.sealed(&logv1.Entry{Op: &logv1.Entry_PutAcmeCertificate{PutAcmeCertificate: &logv1.PutACMECertificate{
		Certificate: &logv1.ACMECertificate{
			Gateway: gateway, Host: host, Directory: directory, Chain: []byte("chain"), SealedKey: []byte("sealed"),
			NotAfter: c.in(90 * time.Hour), RenewAt: c.in(60 * time.Hour), AriId: "a.b",
		},
		Replaces: c.s.ACMECertificate(gateway, host).GetVersion(),
	}}})
}

func (c *cluster) failedOrder(gateway, host string) *logv1.Entry {
	e := c.certificate(gateway, host)
	e.GetPutAcmeCertificate().Certificate = &logv1.ACMECertificate{Gateway: gateway, Host: host, Failure: &logv1.ACMEFailure{
		Directory: directory, Message: "no such host", Hint: "add it", When: c.in(0), NextAttempt: c.in(time.Minute), Attempts: 2,
	}}
	return e
}

func (c *cluster) remove(keys ...*logv1.Key) *logv1.Entry {
	return applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), Deletes: keys})
}

// sampleEdge has every operation and every record of edge gateways.
func sampleEdge(t testing.TB) *cluster {
	c := withGateways(t)
	c.must(c.loginKeys("a"))
	c.must(c.loginKeys("a", "b"))
	c.must(c.end(public, 5, time.Minute, "expires"))
	c.must(c.end(public, 7, 24*time.Hour, "session", "user"))
	for _, cause := range []logv1.EndCause{logv1.EndCause_END_CAUSE_PROVIDER, logv1.EndCause_END_CAUSE_RECHECK, logv1.EndCause_END_CAUSE_ADMIN} {
		e := c.end(public2, uint64(cause), 24*time.Hour, state.AllLogins)
		e.GetEndLogins().Cause, e.GetEndLogins().Ends[0].User = cause, nil
		c.must(e)
	}
	for _, gateway := range []string{public, public2} {
		c.must(c.account(gateway))
		c.must(c.certificate(gateway, "a.example"))
		c.must(c.failedOrder(gateway, "b.example"))
	}
	c.must(c.remove(key("EdgeGateway", "edge", "public2")))
	for _, id := range []string{"pending", "approved", "denied", "revoked"} {
		c.must(c.request(id, "shop/dba", anna))
	}
	c.must(c.request("expired", "shop/ops", anna))
	c.must(c.approve("approved", ben))
	c.must(c.approve("revoked", ben))
	c.must(c.revoke("revoked"))
	c.must(deny("denied"))
	c.must(c.put(doc("Grant", "shop", "ops", "2")))
	c.after(20 * time.Minute)
	return c
}

func TestEdgeEntriesNeedFormat5(t *testing.T) {
	c := withGateways(t)
	c.must(c.request("r", "shop/dba", anna))
	for _, e := range []*logv1.Entry{
		c.loginKeys("a"), c.end(public, 1, time.Hour, "k"), c.account(public), c.certificate(public, "a"), c.request("s", "shop/dba", anna), deny("r"), c.approve("r", ben),
	} {
		if got := state.FormatOf(e); got != 5 || state.EdgeState.Format() != 5 {
			t.Errorf("%v has format %d, want 5", e, got)
		}
		// A full disk must not prevent a logout, a denial or a key rotation.
		if want := e.GetEndLogins() == nil && e.GetDecideAccess() == nil && e.GetPutLoginKeys() == nil; state.Grows(e) != want {
			t.Errorf("%v: Grows returns %v", e, !want)
		}
		e.Format = 4
		c.rejects("format 4", e, state.ErrInvalid)
	}
}

func TestPutLoginKeys(t *testing.T) {
	c := withGateways(t)
	bare := c.loginKeys("a")
	bare.CredentialKey = nil
	c.rejects("no credential key", bare, state.ErrInvalid)
	c.rejects("one ID twice", c.loginKeys("a", "a"), state.ErrInvalid)

	first, second, account, rotation := c.loginKeys("a"), c.loginKeys("b"), c.account(public), c.rotation("")
	if r := c.must(first); !r.Changed.LoginKeys || string(c.s.SealedCredentialKey()) != "sealed key" {
		t.Errorf("the first keys changed %+v, and the credential key is %q", r.Changed, c.s.SealedCredentialKey())
	}
	second.CredentialKey = nil
	c.rejects("an outdated list", second, state.ErrRevalidate)
	c.rejects("a second credential key", account, state.ErrRevalidate)
	c.rejects("a rotation that omits the credential key", rotation, state.ErrRevalidate)

	c.must(c.account(public))
	r := c.must(&logv1.Entry{Op: &logv1.Entry_Restored{Restored: &logv1.Restored{EpochId: "e2", Server: &logv1.Server{Id: "s"}}}})
	if !r.Changed.LoginKeys || c.s.LoginKeys() != nil || c.s.ACMEAccount(public, directory) == nil {
		t.Errorf("after a restore, the login keys are %v and the account is %v", c.s.LoginKeys(), c.s.ACMEAccount(public, directory))
	}
	c.must(c.loginKeys("c"))
}

func TestEndedLogins(t *testing.T) {
	c := withGateways(t)
	long := c.end(public, 5, 2*time.Hour, "k", "other")
	r := c.must(long)
	c.must(c.end(public, 9, time.Hour, "k"))
	if r := c.must(c.end(public, 7, time.Hour/2, "k")); !r.Changed.Empty() {
		t.Errorf("an end that is already covered changed %+v", r.Changed)
	}
	if l := c.s.EndedLogin(public, "k"); l.GetSequence() != 9 || !proto.Equal(l.GetUntil(), long.GetEndLogins().Ends[0].Login.Until) {
		t.Errorf("the merged record is %v", l)
	}
	if !slices.Equal(r.Changed.EndedLogins, []string{public}) || c.s.EndedSequence(public2, "k") != 0 {
		t.Errorf("the end affected another gateway: %+v", r.Changed)
	}
	const who = "user:corp/4711 (anna@corp.example)"
	if a := r.Audit.Record; a.Who != who || len(a.Resources) != 2 || a.Resources[1].Name != who || a.Detail != "logout: the user logged out" {
		t.Errorf("the audit record is %v", a)
	}
	c.rejects("a key with a quotation mark", c.end(public, 1, time.Hour, "good", `"`), state.ErrInvalid)

	c.must(c.remove(key("EdgeGateway", "edge", "public")))
	if c.after(2*time.Hour + time.Minute); c.s.EndedSequence(public, "other", "k") != 9 {
		t.Error("the record was dropped while a slow clock could still accept its tokens")
	}
	r = c.after(10 * time.Minute)
	if count, hash := c.s.EndedLoginsSummary(public); count != 0 || hash != (state.Hash{}) || !slices.Equal(r.Changed.EndedLogins, []string{public}) {
		t.Errorf("%d expired records are left, and the entry changed %+v", count, r.Changed)
	}
}

func TestTooManyEndedLogins(t *testing.T) {
	c := withGateways(t)
	keys := make([]string, state.MaxEndedLogins-1)
	for i := range keys {
		keys[i] = fmt.Sprint(i)
	}
	c.must(c.end(public, 5, time.Hour, keys...))
	c.must(c.end(public2, 1, time.Hour, "k"))
	c.must(c.end(public, 9, time.Hour, "highest"))
	if count, _ := c.s.EndedLoginsSummary(public); count != state.MaxEndedLogins || c.s.EndedSequence(public, "innocent") != 0 {
		t.Fatalf("at the limit, the gateway has %d records", count)
	}
	r := c.must(c.end(public, 7, time.Hour, "last"))
	if n := len(slices.Collect(c.s.EndedLogins(public))); n != 1 || c.s.EndedSequence(public, "highest") != 9 {
		t.Errorf("above the limit, the gateway has %d records and the sequence number %d", n, c.s.EndedSequence(public))
	}
	if c.s.EndedSequence(public2, "k") != 1 || !slices.Equal(r.Changed.EndedLogins, []string{public}) || r.Audit.Record.ResourcesTotal != 3 {
		t.Errorf("the entry changed %+v, with the record %v", r.Changed, r.Audit.Record)
	}
	if c.after(7 * 24 * time.Hour); c.s.EndedSequence(public) != 9 {
		t.Error("the record for all logins was dropped before the longest login expired")
	}
}

func TestACMERecords(t *testing.T) {
	c := withGateways(t)
	for _, gateway := range []string{public, public2} {
		c.must(c.account(gateway))
		c.must(c.failedOrder(gateway, "a.example"))
	}
	lateFailure, lateAccount := c.failedOrder(public, "a.example"), c.account(public)
	if r := c.must(c.certificate(public, "a.example")); !slices.Equal(r.Changed.ACME, []string{public}) {
		t.Errorf("the certificate changed %+v", r.Changed)
	}
	c.rejects("a failure that would erase a newer certificate", lateFailure, state.ErrRevalidate)
	large, keyless := c.certificate(public, "b.example"), c.certificate(public, "b.example")
	large.GetPutAcmeCertificate().Certificate.Chain = make([]byte, state.MaxACMERecord)
	keyless.GetPutAcmeCertificate().Certificate.SealedKey = nil
	c.rejects("a huge chain", large, state.ErrInvalid)
	c.rejects("a chain without a key", keyless, state.ErrInvalid)

	if r := c.must(c.put(doc("EdgeGateway", "edge", "public", "2"))); len(r.Changed.ACME) > 0 {
		t.Error("editing the gateway changed its records")
	}
	r := c.must(c.remove(key("EdgeGateway", "edge", "public")))
	if !slices.Equal(r.Changed.ACME, []string{public}) || c.s.ACMEAccount(public, directory) != nil || c.s.ACMECertificate(public, "a.example") != nil {
		t.Errorf("the deleted gateway has records, or the deletion changed %+v", r.Changed)
	}
	c.rejects("an account of a deleted gateway", lateAccount, state.ErrNotFound)

	account, certificate := c.account(public2), c.certificate(public2, "a.example")
	account.GetPutAcmeAccount().Delete, certificate.GetPutAcmeCertificate().Delete = true, true
	before := c.s
	c.must(account)
	c.must(certificate)
	if before.ACMEAccount(public2, directory) == nil || c.s.ACMEAccount(public2, directory) != nil || c.s.ACMECertificate(public2, "a.example") != nil {
		t.Error("the other gateway's records were not kept until their own deletion")
	}
}

func TestWhoCannotBeForged(t *testing.T) {
	got := state.Who(&logv1.Person{Provider: "admin", Subject: "spiffe://control.a/admin/root", Name: "x) (y\n"})
	if want := "user:admin/spiffe:%2F%2Fcontrol.a%2Fadmin%2Froot (x%29%20%28y%0A)"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// TestEdgeProperties applies random entries to two servers, one of which restarts from a snapshot before each entry.
// Both must agree, report all changes, and keep every end of a login until it expires.
func TestEdgeProperties(t *testing.T) {
	rapidtest.Check(t, func(rt *rapid.T) {
		c := withGateways(t)
		var ends []*logv1.EndedLogin
		for range 25 {
			pick := func(from ...string) string { return rapid.SampledFrom(from).Draw(rt, "name") }
			gateway, id := pick(public, public2), pick("a", "b", "c")
			e := rapid.SampledFrom([]func() *logv1.Entry{
				func() *logv1.Entry { return c.loginKeys(id) },
				func() *logv1.Entry {
					return c.end(gateway, rapid.Uint64Range(1, 9).Draw(rt, "sequence"), time.Duration(rapid.IntRange(1, 90).Draw(rt, "minutes"))*time.Minute, id, pick("a", "*"))
				},
				func() *logv1.Entry { return c.account(gateway) },
				func() *logv1.Entry { return c.certificate(gateway, id) },
				func() *logv1.Entry { return c.request(id, pick("shop/dba", "shop/ops"), anna) },
				func() *logv1.Entry { return c.approve(id, ben) },
				func() *logv1.Entry { return c.revoke(id) },
				func() *logv1.Entry { return deny(id) },
				func() *logv1.Entry {
					return c.put(doc("Grant", "shop", "dba", id), doc("EdgeGateway", "edge", "public", id))
				},
				func() *logv1.Entry { return c.remove(key("Grant", "shop", id), key("EdgeGateway", "edge", "public")) },
			}).Draw(rt, "entry")()
			before := c.s
			restarted, err := state.Read(bytes.NewReader(snapshotOf(t, before)))
			if err != nil {
				rt.Fatal(err)
			}
			r := c.apply(e)
			restarted, again := state.Apply(restarted, c.index, e)
			if restarted.Hash() != c.s.Hash() || c.s.Check() != nil || !cmp.Equal(r.Changed, again.Changed) || !state.Diff(restarted, c.s).Empty() {
				rt.Fatalf("%v has another result after a restart", e)
			}
			if d := state.Diff(before, c.s); !covers(r.Changed, d) || r.Err != nil && !d.Empty() {
				rt.Fatalf("%v: changed %+v, reported %+v, error %v", e, d, r.Changed, r.Err)
			}
			for _, end := range e.GetEndLogins().GetEnds() {
				ends = append(ends, end.Login)
			}
			for _, l := range ends {
				if l.Until.AsTime().After(c.now) && c.s.EndedSequence(l.Gateway, l.Key) < l.Sequence {
					rt.Fatalf("%v was forgotten at %v", l, c.now)
				}
			}
			c.now = c.now.Add(rapid.SampledFrom([]time.Duration{0, 0, 0, 0, 0, time.Minute, 40 * time.Minute, 100 * time.Hour}).Draw(rt, "pause"))
		}
	})
}
