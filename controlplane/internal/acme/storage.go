package acme

import (
	"context"
	"crypto"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/mholt/acmez/v3/acme"
	"golang.org/x/time/rate"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	// maxUnused limits the records that a gateway keeps for hosts that it no longer serves.
	maxUnused = 1000
	// maxDeletions limits the records that one step deletes, so that deletions do not delay orders.
	maxDeletions = 16
	storePause   = 2 * time.Second
)

// errSuperseded ends a task whose gateway has switched to another CA.
var errSuperseded = errors.New("the gateway's ACME directory has changed")

// useAccount makes the session use the gateway's account at a CA. It creates the account's key if there is none.
// The key never leaves the servers, because gateways need only its thumbprint to answer challenges.
func (w *worker) useAccount(ctx context.Context, st *state.State, ca policy.ACME) error {
	gateway := w.gateway.String()
	if st.ACMEAccount(gateway, ca.Directory) == nil {
		var err error
		if st, err = w.createAccount(ctx, st, ca.Directory); err != nil {
			return fmt.Errorf("create the account's key: %w", err)
		}
	}
	account := st.ACMEAccount(gateway, ca.Directory)
	if s := w.session; s != nil && s.thumbprint == account.GetThumbprint() && s.email == ca.Email {
		return nil
	}
	der, err := w.cfg.Keyring.OpenSecret(st, credentials.ACMEAccountPurpose(gateway, ca.Directory), account.GetSealedKey())
	if err != nil {
		return fmt.Errorf("decrypt the account's key: %w", err)
	}
	parsed, _ := x509.ParsePKCS8PrivateKey(der)
	key, ok := parsed.(crypto.Signer)
	if !ok {
		return errors.New("the account's key is unreadable")
	}
	if w.session != nil && w.session.thumbprint != account.GetThumbprint() {
		for _, t := range w.busy { // the instances no longer answer the challenges of these orders
			t.stop()
		}
	}
	w.session = &session{
		url: ca.Directory, email: ca.Email, key: key, thumbprint: account.GetThumbprint(), registered: account.GetUrl() != "", lock: make(chan struct{}, 1),
		client: func() (*http.Client, error) { return w.client(ca.Directory) }, now: w.cfg.Now, pace: rate.NewLimiter(requestsPerSecond, requestsPerSecond),
	}
	return nil
}

func (w *worker) createAccount(ctx context.Context, st *state.State, directory string) (*state.State, error) {
	key, der, err := newKey()
	if err != nil {
		return nil, err
	}
	a := &logv1.ACMEAccount{Gateway: w.gateway.String(), Directory: directory}
	if a.Thumbprint, err = (&acme.Account{PrivateKey: key}).Thumbprint(); err != nil {
		return nil, err
	}
	sealer, err := w.cfg.Keyring.Sealer(st)
	if err != nil {
		return nil, err
	}
	if a.SealedKey, err = sealer.Seal(credentials.ACMEAccountPurpose(a.Gateway, directory), der); err != nil {
		return nil, err
	}
	return w.cfg.Commit(ctx, sealer.Entry(putAccount(a, false)))
}

// order obtains a certificate for a host that a namespace has asked for, and stores the certificate or the failure.
func (w *worker) order(ctx context.Context, s *session, host, namespace string) (nextQuery time.Time) {
	gateway, started, replaces := w.gateway.String(), w.cfg.Now(), ""
	if r := w.cfg.State().ACMECertificate(gateway, host); r.GetDirectory() == s.url {
		replaces = r.GetAriId()
	}
	pair, retryAt, failure := s.obtain(ctx, host, replaces)
	now := w.cfg.Now()
	switch {
	case ctx.Err() != nil, errors.Is(failure, errSuperseded):
		return now
	case failure != nil:
		nextQuery = now.Add(defaultCheck)
		w.log.Warn("cannot obtain a certificate", "host", host, "problem", describe(failure), "hint", hint(failure))
		w.store(ctx, host, func(_ *state.State, r *logv1.ACMECertificate) error {
			r.Failure = newFailure(r, s.url, failure, retryAt, now)
			r.Failure.When = timestamppb.New(started) // a change during the order may have removed the cause
			return nil
		})
	default:
		nextQuery = firstCheck(pair.Leaf, now)
		w.log.Info("obtained a certificate", "host", host, "expires", pair.Leaf.NotAfter)
		w.store(ctx, host, func(st *state.State, r *logv1.ACMECertificate) (err error) {
			if r.Directory != s.url && st.Readable(state.FirstIssues.Format(), nil) == nil {
				r.FirstIssued, r.FirstNamespace = timestamppb.New(now), namespace
			}
			r.Directory, r.Chain, r.AriId, r.Failure = s.url, pair.Chain, renewalID(pair.Leaf), nil
			r.NotAfter, r.RenewAt = timestamppb.New(pair.Leaf.NotAfter), timestamppb.New(defaultRenewal(pair.Leaf, now))
			key, _ := pem.Decode(pair.Key)
			r.SealedKey, err = w.cfg.Keyring.SealSecret(st, credentials.ACMECertificatePurpose(gateway, host), key.Bytes)
			return err
		})
	}
	w.noteAccount(ctx, s, errors.Is(failure, errAccountClosed))
	return nextQuery
}

// noteAccount stores the URL of a session's account, or deletes the account. After a failure, the next order repeats it.
func (w *worker) noteAccount(ctx context.Context, s *session, closed bool) {
	url := s.accountURL()
	a := proto.CloneOf(w.cfg.State().ACMEAccount(w.gateway.String(), s.url))
	if a.GetThumbprint() == s.thumbprint && (closed || url != "" && url != a.Url) {
		a.Url = url
		_, _ = w.cfg.Commit(ctx, putAccount(a, closed))
	}
}

// query moves the renewal of a host's certificate to the time that the CA suggests.
func (w *worker) query(ctx context.Context, s *session, host string) (nextQuery time.Time) {
	r := w.cfg.State().ACMECertificate(w.gateway.String(), host)
	leaf, err := certcheck.Leaf(r.GetChain())
	if err != nil {
		return w.cfg.Now().Add(defaultCheck)
	}
	at, nextQuery, err := s.suggestedRenewal(ctx, r.AriId, leaf)
	switch {
	case err != nil && ctx.Err() == nil:
		w.log.Warn("cannot read the renewal information of a certificate; its renewal time stays unchanged", "host", host, "problem", describe(err))
	case !at.IsZero() && !at.Equal(r.RenewAt.AsTime()):
		w.store(ctx, host, func(_ *state.State, stored *logv1.ACMECertificate) error {
			if w.cfg.Now().Before(stored.RenewAt.AsTime()) { // an editor may have asked for a renewal meanwhile
				stored.RenewAt = timestamppb.New(at)
			}
			return nil
		})
	}
	return nextQuery
}

// store changes the record of a host. It tries until ctx is done, and occupies its task's slot meanwhile, because
// forgetting a result would repeat the order and use up the CA's limits.
func (w *worker) store(ctx context.Context, host string, change func(*state.State, *logv1.ACMECertificate) error) {
	for first := true; ; first = false {
		st, r := w.cfg.State(), &logv1.ACMECertificate{Gateway: w.gateway.String(), Host: host}
		proto.Merge(r, st.ACMECertificate(r.Gateway, host))
		err := change(st, r)
		if err == nil {
			_, err = w.cfg.Commit(ctx, putCertificate(r, false))
		}
		if err == nil || wait.Sleep(ctx, storePause) != nil {
			return
		}
		if first {
			w.log.Warn("cannot store the result of an ACME request; trying again", "host", host, "error", err)
		}
	}
}

// prune deletes the accounts at former CAs, and the records of former hosts. Such a record is kept until its
// certificate expires and its backoff ends, so that adding the host again causes no order.
func (w *worker) prune(ctx context.Context, st *state.State, directory string) error {
	var obsolete []*logv1.Entry
	for a := range st.ACMEAccounts(w.gateway.String()) {
		if directory != "" && a.Directory != directory {
			obsolete = append(obsolete, putAccount(a, true))
		}
	}
	var unused []*logv1.ACMECertificate
	for r := range st.ACMECertificates(w.gateway.String()) {
		if _, busy := w.busy[r.Host]; !busy && w.hosts[r.Host] == "" {
			unused = append(unused, r)
			delete(w.nextQuery, r.Host)
		}
	}
	slices.SortFunc(unused, func(a, b *logv1.ACMECertificate) int { return usefulUntil(b).Compare(usefulUntil(a)) })
	for i, r := range unused {
		if i >= maxUnused || w.cfg.Now().After(usefulUntil(r)) {
			obsolete = append(obsolete, putCertificate(r, true))
		}
	}
	for _, e := range obsolete[:min(len(obsolete), maxDeletions)] {
		if _, err := w.cfg.Commit(ctx, e); err != nil {
			return fmt.Errorf("delete an unused record: %w", err)
		}
	}
	return nil
}

func usefulUntil(r *logv1.ACMECertificate) time.Time {
	return slices.MaxFunc([]time.Time{r.GetNotAfter().AsTime(), r.GetFailure().GetNextAttempt().AsTime()}, time.Time.Compare)
}

// putAccount returns the entry that stores or deletes an account, unless the stored version differs from the account's.
func putAccount(a *logv1.ACMEAccount, remove bool) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_PutAcmeAccount{PutAcmeAccount: &logv1.PutACMEAccount{Account: a, Replaces: a.Version, Delete: remove}}}
}

// putCertificate is like putAccount, for the record of a host.
func putCertificate(r *logv1.ACMECertificate, remove bool) *logv1.Entry {
	op := &logv1.PutACMECertificate{Certificate: r, Replaces: r.Version, Delete: remove}
	if remove {
		op.Certificate = &logv1.ACMECertificate{Gateway: r.Gateway, Host: r.Host}
	}
	return &logv1.Entry{Op: &logv1.Entry_PutAcmeCertificate{PutAcmeCertificate: op}}
}
