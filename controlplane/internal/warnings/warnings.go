// Package warnings finds the conditions that need an operator's attention, for "ztctl status", "ztctl check" and the
// metrics. To add a warning, write a function over the Snapshot that also sets the warning's namespaces, and give it
// a row in the table of checks.
package warnings

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/controlplane/why"
	"github.com/ztmesh/ztmesh/internal/warnscope"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// A check finds the warnings that have one of its codes.
type check struct {
	find     func(*Snapshot) []*ztv1.Warning
	audience audience
	codes    []string
}

// An audience is the set of editors who may read a warning. Admins and viewers may read every warning.
type audience int

const (
	// private is for the editors of the warning's namespaces. No editor gets a private warning that lists none.
	private audience = iota
	// shared is for all editors, who may read every namespace's documents and status. An editor's check omits a
	// shared warning about the whole mesh, because it can name other namespaces and ends up in support bundles.
	shared
	// universal is like shared, but every editor's check includes the warning. It must name no namespace.
	universal
)

// checks is the table of all warnings.
var checks = append([]check{
	{unusableBundleWarnings, universal, []string{warnUnusableBundle}},
	{unusableFieldWarnings, shared, []string{warnUnusableCA, warnUnusableKeys}},
	{quotaWarnings, shared, []string{warnQuota}},
	{rangeWarnings, shared, []string{warnVirtualRange}},
	{withheldWarnings, shared, []string{warnWithheld}},
	{instanceWarnings, shared, []string{warnInstanceConflict}},
	{addressWarnings, shared, []string{warnForeignAddress}},
	{drainWarnings, shared, []string{warnListenersDraining}},
	{terminationWarnings, shared, []string{warnNoInstanceCA}},
	{portRangeWarnings, shared, []string{warnNoPortRanges}},
	{socketBalancingWarnings, shared, []string{warnSocketLoadBalancing}},
	{leaseWarnings, shared, []string{warnStreamsUnverified}},
	{credentialWarnings, shared, []string{warnCredentialMissing}},
	{valueExpirationWarnings, shared, []string{warnCredentialExpiring, warnCredentialExpired}},
	{sourceWarnings, private, []string{warnSourceFailing}}, // the errors can describe a namespace's secrets
	{revokedTokenWarnings, shared, []string{warnTokensRevoked}},
	{gatewayWarnings, shared, []string{warnGatewayUnusable, warnGatewayDown}},
	{oldEnvoyWarnings, shared, []string{warnOldEnvoy}},
	{targetWarnings, shared, []string{warnNoTargets}},
	{certificateWarnings, shared, []string{warnCertificateMissing, warnCertificateExpired, warnCertificateExpiring, warnCertificateRenewal}},
	{loginWarnings, shared, []string{warnLoginUnchecked, warnLoginFailing, warnLoginRefused}},
	{routingWarnings, shared, []string{warnRoutingByName, warnOldAgents}},
	{bypassWarnings, private, []string{warnRouteBypassed}},
	{backendWarnings, shared, []string{why.WarnBackendEmpty, why.WarnBackendDown, warnBackendMoved}},
	{networkGatewayWarnings, shared, []string{warnGatewayDown}},
	{unreachableWarnings, private, []string{warnUnreachable}},
	{consentWarnings, shared, []string{warnNoConsent}},
	{expiryWarnings, private, []string{warnGrantExpires, warnExceptionExpires}}, // it reveals traffic
}, caChecks...)

// caChecks is the part of the table that "ztctl ca status" and the servers' logs also report.
var caChecks = []check{
	{signingRootWarnings, universal, []string{RootExpires}},
	{otherRootWarnings, shared, []string{warnRootPrepared, warnOldRootExpires}},
	{bundleWarnings, universal, []string{warnBundleExpires}},
}

// A Snapshot is what one server knows at one time. Its functions are called only when a check needs them, because some
// of them query the other servers. It is not safe for concurrent use.
type Snapshot struct {
	State  *state.State
	View   *view.View
	Now    time.Time
	Server string // this server's ID

	// Proxies has the status of every enrolled instance, sorted by workload. Only List needs it.
	Proxies []*ztv1.Proxy
	// Held returns what the server of an instance's proxy reports about it, or nil.
	Held   func(instance string) *ztv1.HeldProxy
	Claims Claims
	Logins func(*view.View) (gateways []logins.GatewayHealth, unreachable []string)

	// CanRotate reports whether all servers support root rotation.
	CanRotate func() bool
	// RootDependents returns the number of clients that would stop working if an old root were revoked.
	RootDependents func(*logv1.Root) int

	// Traffic returns the traffic of all servers.
	Traffic func() Traffic
	// ExpectedCalls returns the expected calls to at least the given namespaces, or nil.
	ExpectedCalls func(v *view.View, namespaces []string) *ztv1.ListExpectedCallsResponse

	// The following fields are nil if the server does not deliver Credentials.
	Keyring        Keyring
	SourceFailure  func(credential string) (since time.Time, problem string)
	RevokedHolders func() []*ztv1.CredentialHolder

	certificates []Certificate                   // the result of publicCertificates
	sees         func(namespaces ...string) bool // set by List, only for warnings whose text depends on the reader
}

// Claims is the part of claims.Registry that the checks use.
type Claims interface {
	Conflicts() map[string]*ztv1.InstanceConflict
	Holders(*logv1.Instance) []*ztv1.Claimant
}

// Keyring is the part of credentials.Keyring that the checks use.
type Keyring interface {
	Expiration(*state.State, *policy.Index, *policy.Credential) credentials.Expiration
	OpenCertificate(*state.State, *policy.Index, credentials.Certificate) (chain, key []byte, err error)
}

func (s *Snapshot) reportedProxy(instance string) *ztv1.Proxy { return s.Held(instance).GetProxy() }

// List returns the warnings that an admin may read, sorted by code and subject. The sees function reports whether the
// admin may read the private data of any of the given namespaces. Without arguments, it is false for an editor. The scope
// is that of a check, or nil.
func List(s *Snapshot, sees func(namespaces ...string) bool, scope *warnscope.Scope) []*ztv1.Warning {
	s.sees = sees
	out := run(checks, s, filter{sees, scope})
	slices.SortStableFunc(out, func(a, b *ztv1.Warning) int {
		return cmp.Or(strings.Compare(a.Code, b.Code), strings.Compare(a.Subject, b.Subject))
	})
	return out
}

// ListCA returns the warnings about roots and federated trust bundles, starting with the signing root.
func ListCA(s *Snapshot) []*ztv1.Warning {
	return run(caChecks, s, filter{sees: func(...string) bool { return false }})
}

func run(table []check, s *Snapshot, f filter) (out []*ztv1.Warning) {
	for _, c := range table {
		for _, w := range c.find(s) {
			if w.Namespaces, w.Resources = sorted(w.Namespaces), sorted(w.Resources); f.shows(w, c.audience) {
				out = append(out, w)
			}
		}
	}
	return out
}

// A filter decides who gets a warning.
type filter struct {
	sees  func(namespaces ...string) bool
	scope *warnscope.Scope
}

func (f filter) shows(w *ztv1.Warning, a audience) bool {
	switch {
	case !f.scope.Includes(w):
		return false
	case a == private:
		return f.sees(w.Namespaces...)
	case a == shared && f.scope != nil && len(w.Namespaces) == 0:
		return f.sees() // only an admin's or a viewer's check
	}
	return true
}

// Codes returns every code that List can return, so that each code has a series before its first warning.
func Codes() []string { return codesOf(checks) }

// CACodes is like Codes for ListCA.
func CACodes() []string { return codesOf(caChecks) }

func codesOf(table []check) (out []string) {
	for _, c := range table {
		out = append(out, c.codes...)
	}
	return sorted(out)
}
