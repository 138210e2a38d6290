// Package warnings finds the conditions that need an operator's attention, for "ztctl status", "ztctl check" and the
// metrics. To add a warning, write a function over the Snapshot and give it a row in the table of checks.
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
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// A check finds the warnings that have one of its codes.
type check struct {
	find  func(*Snapshot) []*ztv1.Warning
	codes []string
}

// checks is the table of all warnings.
var checks = append([]check{
	{unusableBundleWarnings, []string{warnUnusableBundle}},
	{unusableFieldWarnings, []string{warnUnusableCA, warnUnusableKeys}},
	{quotaWarnings, []string{warnQuota}},
	{rangeWarnings, []string{warnVirtualRange}},
	{withheldWarnings, []string{warnWithheld}},
	{instanceWarnings, []string{warnInstanceConflict}},
	{addressWarnings, []string{warnForeignAddress}},
	{terminationWarnings, []string{warnNoInstanceCA}},
	{portRangeWarnings, []string{warnNoPortRanges}},
	{socketBalancingWarnings, []string{warnSocketLoadBalancing}},
	{leaseWarnings, []string{warnStreamsUnverified}},
	{credentialWarnings, []string{warnCredentialMissing}},
	{valueExpirationWarnings, []string{warnCredentialExpiring, warnCredentialExpired}},
	{sourceWarnings, []string{warnSourceFailing}},
	{revokedTokenWarnings, []string{warnTokensRevoked}},
	{gatewayWarnings, []string{warnGatewayUnusable, warnGatewayDown}},
	{oldEnvoyWarnings, []string{warnOldEnvoy}},
	{targetWarnings, []string{warnNoTargets}},
	{certificateWarnings, []string{warnCertificateMissing, warnCertificateExpired, warnCertificateExpiring, warnCertificateRenewal}},
	{loginWarnings, []string{warnLoginUnchecked, warnLoginFailing, warnLoginRefused}},
	{routingWarnings, []string{warnRoutingByName, warnOldAgents}},
	{bypassWarnings, []string{warnRouteBypassed}},
	{backendWarnings, []string{why.WarnBackendEmpty, why.WarnBackendDown}},
	{networkGatewayWarnings, []string{warnGatewayDown}},
	{unreachableWarnings, []string{warnUnreachable}},
	{consentWarnings, []string{warnNoConsent}},
	{expiryWarnings, []string{warnGrantExpires, warnExceptionExpires}},
}, caChecks...)

// caChecks is the part of the table that "ztctl ca status" and the servers' logs also report.
var caChecks = []check{
	{signingRootWarnings, []string{RootExpires}},
	{otherRootWarnings, []string{warnRootPrepared, warnOldRootExpires}},
	{bundleWarnings, []string{warnBundleExpires}},
}

// A Snapshot is what one server knows at one time. Its functions are called only when a check needs them, because some
// of them query the other servers. It is not safe for concurrent use.
type Snapshot struct {
	State  *state.State
	View   *view.View
	Now    time.Time
	Server string // this server's ID
	// Sees reports whether the admin may read the private data of any of the namespaces.
	Sees func(namespaces ...string) bool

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

	certificates []Certificate // the result of publicCertificates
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

// List returns the conditions that need an operator's attention, sorted by code and subject.
func List(s *Snapshot) []*ztv1.Warning {
	out := run(checks, s)
	slices.SortStableFunc(out, func(a, b *ztv1.Warning) int {
		return cmp.Or(strings.Compare(a.Code, b.Code), strings.Compare(a.Subject, b.Subject))
	})
	return out
}

// ListCA returns the warnings about roots and federated trust bundles, starting with the signing root.
func ListCA(s *Snapshot) []*ztv1.Warning { return run(caChecks, s) }

func run(table []check, s *Snapshot) (out []*ztv1.Warning) {
	for _, c := range table {
		out = append(out, c.find(s)...)
	}
	return out
}

// Codes returns every code that List can return, so that each code has a series before its first warning.
func Codes() []string { return codesOf(checks) }

// CACodes is like Codes for ListCA.
func CACodes() []string { return codesOf(caChecks) }

func codesOf(table []check) (out []string) {
	for _, c := range table {
		out = append(out, c.codes...)
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// namespaceOf returns the namespace of a "namespace/name".
func namespaceOf(name string) string {
	namespace, _, _ := strings.Cut(name, "/")
	return namespace
}
