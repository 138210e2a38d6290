package acme

import (
	"crypto/tls"
	"errors"
	"strings"
	"time"
	"unicode"

	"github.com/mholt/acmez/v3/acme"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/fetch"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

const maxMessage = 512

// newFailure describes a failed order. The record of the host may be nil, and retryAt may be zero.
func newFailure(record *logv1.ACMECertificate, directory string, err error, retryAt, now time.Time) *logv1.ACMEFailure {
	f := &logv1.ACMEFailure{Directory: directory, Message: describe(err), Hint: hint(err), When: timestamppb.New(now), Attempts: 1}
	if last := record.GetFailure(); last.GetDirectory() == directory {
		f.Attempts += last.GetAttempts()
	}
	_, invalid := errors.AsType[validationError](err)
	limited := problemType(err) == acme.ProblemTypeRateLimited
	next := now.Add(backoff(f.Attempts, invalid || limited || errors.Is(err, errUnusable), record.GetNotAfter().AsTime().Sub(now)))
	if limited || retryAt.After(now) {
		f.Hint = pinnedtext.ACMEPause
	}
	if retryAt.After(next) {
		next = retryAt
	}
	f.NextAttempt = timestamppb.New(next)
	return f
}

// backoff returns the pause after a number of consecutive failures. The parameter "left" is the remaining lifetime of
// the current certificate, which is negative if there is none.
//
// A failure is "counted" if it uses up one of the CA's limits. Let's Encrypt allows five failed validations of a host
// per hour, and suspends a host that keeps failing more than once a day.
func backoff(attempts uint32, counted bool, left time.Duration) time.Duration {
	b := wait.Backoff{First: 2 * time.Second, Max: 15 * time.Minute}
	if counted {
		b = wait.Backoff{First: 15 * time.Second, Max: time.Hour, Factor: 4}
		if attempts > 48 {
			b.Max = 24 * time.Hour
		}
	}
	if left > 0 {
		b.Max = min(b.Max, max(left/4, b.First))
	}
	return b.Delay(int(attempts))
}

// describe returns a short, printable text for an error, much of which comes from the CA.
func describe(err error) string {
	text := err.Error()
	if p, ok := errors.AsType[acme.Problem](err); ok && p.Type != "" {
		step, _, _ := strings.Cut(text, ": ")
		text = step + ": " + p.Detail + " (" + strings.TrimPrefix(p.Type, acme.ProblemTypeNamespace) + ")"
	}
	return phrase.Truncate(strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return ' '
	}, text), maxMessage, "...")
}

// hint returns the action that resolves an error.
func hint(err error) string {
	_, invalid := errors.AsType[validationError](err)
	_, untrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch kind := problemType(err); {
	case errors.Is(err, fetch.ErrReserved):
		return "if the CA really has this address, add an Exception to the namespace mesh with the finding reserved-address whose subject is the gateway"
	case errors.Is(err, fetch.ErrProxy):
		return "check the Mesh's forwardProxy, or add the CA's host to its noProxy list"
	case untrusted:
		return "set acme.ca to the CA certificates that verify the ACME server"
	case errors.Is(err, errAccountClosed):
		return "the servers register a new account for the next attempt"
	case kind == acme.ProblemTypeCAA:
		return "allow the CA in the domain's CAA records"
	case kind == acme.ProblemTypeInvalidContact, kind == acme.ProblemTypeUnsupportedContact:
		return "correct acme.email"
	case kind == acme.ProblemTypeExternalAccountRequired:
		return "gateways do not support external account binding; use another CA, or let cert-manager supply a certificate Credential"
	case kind == acme.ProblemTypeRejectedIdentifier:
		return "use a host for which the CA issues certificates, or a certificate Credential"
	case invalid:
		return "check that the host's public DNS records point to the gateway, and that port 80 there reaches the gateway's httpPort"
	}
	return "check acme.directory, and that the servers can reach the CA"
}
