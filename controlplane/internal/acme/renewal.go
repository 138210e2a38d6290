package acme

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"time"

	"github.com/mholt/acmez/v3/acme"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// The intervals between two queries for the renewal information of a certificate.
const (
	minCheck     = time.Minute
	defaultCheck = 6 * time.Hour
	maxCheck     = 24 * time.Hour
)

// defaultRenewal returns the time at which two thirds of a new certificate's lifetime have passed. It counts from now
// instead of NotBefore, because CAs backdate certificates, which would make a short-lived one due at once.
func defaultRenewal(leaf *x509.Certificate, now time.Time) time.Time {
	return now.Add(leaf.NotAfter.Sub(now) / 3 * 2)
}

// RenewNow returns the entry that makes the order for a record's host due, or nil if it is due already. The record may be
// nil. A pause that the CA has asked for, or that a used share requires, continues.
func RenewNow(stored *logv1.ACMECertificate, now time.Time) *logv1.Entry {
	r := proto.CloneOf(stored)
	if r.GetRenewAt().AsTime().After(now) {
		r.RenewAt = timestamppb.New(now)
	}
	if f := r.GetFailure(); f.GetHint() != pinnedtext.ACMEPause && f.GetHint() != pinnedtext.ACMEShareUsed && f.GetNextAttempt().AsTime().After(now) {
		f.NextAttempt = timestamppb.New(now)
	}
	if proto.Equal(r, stored) {
		return nil
	}
	return putCertificate(r, false)
}

// Discard returns the entry that deletes a record, including its certificate and key.
func Discard(r *logv1.ACMECertificate) *logv1.Entry { return putCertificate(r, true) }

// renewalID returns the identifier of a certificate for renewal information, or "" if it has none.
func renewalID(leaf *x509.Certificate) string {
	id, err := acme.ARIUniqueIdentifier(leaf)
	if err != nil || len(leaf.AuthorityKeyId) == 0 || len(id) > maxURL {
		return ""
	}
	return id
}

// firstCheck returns the time of the first query about a new certificate. The delay limits the orders at a CA that
// declares every certificate due.
func firstCheck(leaf *x509.Certificate, now time.Time) time.Time {
	return now.Add(min(time.Hour, leaf.NotAfter.Sub(now)/4))
}

// suggestedRenewal asks the CA when to renew a certificate (RFC 9773). The time "at" is zero if the CA has no
// suggestion. The time "again" is when to repeat the query, also after an error.
func (s *session) suggestedRenewal(ctx context.Context, id string, leaf *x509.Certificate) (at, again time.Time, err error) {
	t, err := s.open(ctx)
	if err != nil || t.directory.renewalInfo == "" {
		return at, s.now().Add(defaultCheck), err
	}
	var info acme.RenewalInfo
	again, err = t.getJSON(ctx, t.directory.renewalInfo+"/"+id, &info)
	now, pause := s.now(), defaultCheck
	if !again.IsZero() {
		pause = min(max(again.Sub(now), minCheck), maxCheck)
	}
	window := info.SuggestedWindow
	if err == nil && (!info.HasWindow() || !window.End.After(window.Start)) {
		err = errors.New("the suggested window is empty")
	}
	if err != nil {
		return at, now.Add(pause), err
	}
	// Each certificate keeps its position in the window, so that an unchanged window causes no write.
	position := time.Duration(sha256.Sum256([]byte(id))[0])
	at = window.Start.Add(window.End.Sub(window.Start) / 256 * position)
	// Renew before the status warns about the certificate, whatever the CA suggests.
	if latest := leaf.NotBefore.Add(leaf.NotAfter.Sub(leaf.NotBefore) / 10 * 7); at.After(latest) {
		at = latest
	}
	if at.Before(leaf.NotBefore) {
		at = leaf.NotBefore
	}
	return at, now.Add(pause), nil
}
