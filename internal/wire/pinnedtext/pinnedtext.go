// Package pinnedtext holds the text of its own that ztmesh recognizes by its wording. Older programs send no field or
// error reason in its place, and some stored records cannot gain one. Released programs match the same text, so none of it
// may change.
//
// To let a program recognize anything else, add a field, a typed error or a reason in package errinfo.
package pinnedtext

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A Phrase reports whether a message has a certain wording.
type Phrase func(message string) bool

func equals(text string) Phrase {
	return func(message string) bool { return message == text }
}

func startsWith(text string) Phrase {
	return func(message string) bool { return strings.HasPrefix(message, text) }
}

func contains(text string) Phrase {
	return func(message string) bool { return strings.Contains(message, text) }
}

// These phrases identify the errors of a server that sends no reason. Each belongs to the reason of the same name in
// package errinfo.
var (
	TokenRejected       = equals("token refused")
	EvidenceRejected    = equals("evidence refused")
	LoginExpired        = contains("the login of")
	NoRole              = contains("has no role here")
	ProviderUnavailable = contains("identity provider")
	DuplicateInstance   = startsWith("conflict: ")
	WrongKEK            = contains("but the joining server has")
	ServerRemoved       = equals("this server is not of the cluster any more; join again with a new token and a new data directory")
	CSRRejected         = equals("certificate request refused: it needs an ECDSA key on P-256 or P-384, a signature by that key, " +
		"and no name but that of the certificate")
)

// These phrases identify errors that only older programs report.
var (
	// UnknownTrafficLabel occurs in the error of a server that cannot group traffic by subset.
	UnknownTrafficLabel = contains("group_by")
	// UnknownParentVariable occurs in the output of a ztagent that cannot run under a parent process.
	UnknownParentVariable = contains("unknown variable ZTAGENT_PARENT")
)

// NoCredentialValue is the problem that an agent reports if the servers send no value for a host.
var NoCredentialValue = equals("the Credential has no value")

// CredentialNotSent is the problem that an agent reports if Envoy has asked for a value that no server has listed yet.
var CredentialNotSent = equals("no server has sent the value")

// These phrases identify the TLS handshake errors of package identity, whose types gRPC and net/http discard.
var (
	WrongProtocol = contains("does not speak")
	WrongRoot     = contains("does not show the pinned root")
	// BadCertificate also occurs in the errors of crypto/tls about a missing or malformed certificate.
	BadCertificate = contains("certificate")
)

// ReadingFailure returns the cause of a reading's error, even if an older agent or server sent it. The reading may be nil.
func ReadingFailure(r *ztv1.ProxyReading) ztv1.ReadingFailure {
	switch {
	case r.GetFailure() != ztv1.ReadingFailure_READING_FAILURE_UNSPECIFIED:
	case r.GetError() == "its agent does not respond":
		return ztv1.ReadingFailure_READING_FAILURE_AGENT_UNRESPONSIVE
	case strings.HasPrefix(r.GetError(), "the agent cannot query Envoy: "):
		return ztv1.ReadingFailure_READING_FAILURE_ENVOY_UNRESPONSIVE
	}
	return r.GetFailure()
}

// These are the problems in a Session.
const (
	NoRefreshToken    = "the provider issued no refresh token; allow refresh tokens for the client"
	HolderUnreachable = "a server that may keep the newest refresh token is unreachable"
)

// RecheckFailure returns the cause of a session's problem, even if an older server sent or stored it. The session may be nil.
func RecheckFailure(s *edgev1.Session) edgev1.RecheckFailure {
	switch {
	case s.GetProblem() == "": // after a downgrade, a server clears the problem but keeps the field that it does not know
		return edgev1.RecheckFailure_RECHECK_FAILURE_UNSPECIFIED
	case s.GetFailure() != edgev1.RecheckFailure_RECHECK_FAILURE_UNSPECIFIED:
	case s.GetProblem() == NoRefreshToken:
		return edgev1.RecheckFailure_RECHECK_FAILURE_NO_REFRESH_TOKEN
	case s.GetProblem() == HolderUnreachable:
		return edgev1.RecheckFailure_RECHECK_FAILURE_HOLDER_UNREACHABLE
	}
	return s.GetFailure()
}

// RequestFailed returns the field request_failed of a response, even if an older server sent it. The response may be nil.
func RequestFailed(r *ztv1.ListExpectedCallsResponse) bool {
	if r != nil && r.RequestFailed != nil {
		return *r.RequestFailed
	}
	return slices.ContainsFunc(r.GetUnread(), contains("cannot read"))
}

// AddWarningNamespaces derives the namespaces of an older server's warnings from their subjects. The status must still
// list all proxies. A current server omits the namespaces only if the subject has none.
func AddWarningNamespaces(st *ztv1.GetStatusResponse) {
	workloads := map[string]string{}
	for _, p := range st.Proxies {
		workloads[p.Instance] = p.Workload
	}
	for _, w := range st.Warnings {
		namespace, _, qualified := strings.Cut(cmp.Or(workloads[w.Subject], w.Subject), "/")
		if len(w.Namespaces) == 0 && (qualified || w.Code == "quota" || w.Code == "source-failing") {
			w.Namespaces = []string{namespace}
		}
	}
}

// AuditLogin precedes an admin's login in the detail of an audit record. The record cannot gain a field, because every
// release must compute the same hash for it.
const AuditLogin = ", by a token of "

// LoginInAuditDetail returns the login in the detail of a put_admin record.
func LoginInAuditDetail(detail string) (login string, found bool) {
	_, login, found = strings.Cut(detail, AuditLogin)
	return login, found
}

// NamespaceInRefusal returns the namespace of the workload whose attestation data was rejected, given the reason in the
// log of rejected calls. A leader sends only this text to the server that keeps the record.
func NamespaceInRefusal(reason string) (namespace string, found bool) {
	workload, found := strings.CutPrefix(reason, "evidence refused: workload ")
	if !found {
		return "", false
	}
	namespace, _, found = strings.Cut(workload, "/")
	return namespace, found
}

// These hints tell the leader when it may retry a failed ACME order. They are stored in the Raft log, where a new field
// would require a new format.
const (
	// ACMEPause marks a failure after which the CA expects a pause. No change to the spec shortens that pause.
	ACMEPause = "the CA has asked for a pause, after which the servers try again"
	// ACMEShareUsed marks a host that waits because its namespace has used its share of new hosts.
	ACMEShareUsed = "reuse the namespace's former hosts, or ask the gateway's owners for a listener with this host or with a wildcard certificate"
)

// These are the reasons by which ztctl recognizes the documents that it has written to users' spec files.
const (
	// OnboardingReason marks the temporary Grants of "ztctl onboard".
	OnboardingReason = "allows and records all calls during onboarding"
	// InheritedReason marks the temporary copies of permanent documents.
	InheritedReason = "keeps the access of a shared service account until ztctl suggest narrows it"
	// NonMeshReason starts the reason of the Exceptions that "ztctl suggest" generates. It is their only mark, so an
	// Exception that a user has shortened counts as suggested until its reason changes too.
	NonMeshReason = "called from outside the mesh by "
	// ClosedReason marks the expired copy that closes a temporary document.
	ClosedReason = "closed by ztctl suggest; this document has expired and can be deleted"
	// IdleReason starts the reason of a document that is kept for idle callers. The callers' names follow.
	IdleReason = "kept by ztctl suggest for "
)

// These words start the name of an idle caller.
const (
	CronJob    = "CronJob"
	APIServer  = "the API server"
	Prometheus = "Prometheus"
)

// IsNonMeshReason reports whether a reason starts with NonMeshReason.
var IsNonMeshReason = startsWith(NonMeshReason)

// IdleCallers returns the names that follow IdleReason in a reason.
func IdleCallers(reason string) (callers string, found bool) {
	return strings.CutPrefix(reason, IdleReason)
}

// StartsWithCaller reports whether the first name in a result of IdleCallers is of a kind, such as CronJob.
func StartsWithCaller(callers, kind string) bool { return strings.HasPrefix(callers, kind) }

var cronJobNamespace = regexp.MustCompile(CronJob + ` ([^/]+)/`)

// CronJobNamespaces returns the namespace of each CronJob in a result of IdleCallers.
func CronJobNamespaces(callers string) (namespaces []string) {
	for _, match := range cronJobNamespace.FindAllStringSubmatch(callers, -1) {
		namespaces = append(namespaces, match[1])
	}
	return namespaces
}
