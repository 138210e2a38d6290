package pinnedtext_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestReleasedText pins the text that released programs write and match. Package errinfo pins the API's errors.
func TestReleasedText(t *testing.T) {
	for _, tt := range [][2]string{
		{xds.NoAgentReading, "its agent does not respond"},
		{xds.NoEnvoyReading, "the agent cannot query Envoy: "},
		{xds.FailureNoData, "no data from the application"},
		{xds.SentPlaintext, "plaintext"},
		{xds.SentTLS, "TLS without a mesh identity"},
		{xds.SentNothing, "no data"},
		{xds.SentUnserved, "port not served"},
		{pinnedtext.NoRefreshToken, "the provider issued no refresh token; allow refresh tokens for the client"},
		{pinnedtext.HolderUnreachable, "a server that may keep the newest refresh token is unreachable"},
		{pinnedtext.AuditLogin, ", by a token of "},
		{pinnedtext.ACMEPause, "the CA has asked for a pause, after which the servers try again"},
		{pinnedtext.ACMEShareUsed, "reuse the namespace's former hosts, or ask the gateway's owners for a listener with this host or with a wildcard certificate"},
		{pinnedtext.OnboardingReason, "allows and records all calls during onboarding"},
		{pinnedtext.InheritedReason, "keeps the access of a shared service account until ztctl suggest narrows it"},
		{pinnedtext.NonMeshReason, "called from outside the mesh by "},
		{pinnedtext.ClosedReason, "closed by ztctl suggest; this document has expired and can be deleted"},
		{pinnedtext.IdleReason, "kept by ztctl suggest for "},
		{pinnedtext.CronJob, "CronJob"},
		{pinnedtext.APIServer, "the API server"},
		{pinnedtext.Prometheus, "Prometheus"},
	} {
		if tt[0] != tt[1] {
			t.Errorf("got %q, want the released text %q", tt[0], tt[1])
		}
	}
	for message, phrase := range map[string]pinnedtext.Phrase{
		"query.group_by[2]: value must be one of the defined enum values": pinnedtext.UnknownTrafficLabel,
		"ztagent: unknown variable ZTAGENT_PARENT":                        pinnedtext.UnknownParentVariable,
		"TLS: the server does not speak h2":                               pinnedtext.WrongProtocol,
		"TLS: the server does not show the pinned root; it belongs to":    pinnedtext.WrongRoot,
		"tls: client didn't provide a certificate":                        pinnedtext.BadCertificate,
		"no server has sent the value":                                    pinnedtext.CredentialNotSent,
	} {
		if !phrase(message) || phrase("another error") {
			t.Errorf("the phrase does not tell %q from other errors", message)
		}
	}
}

// TestFieldsOverrideText checks that a message matters only if its sender has not set the field.
func TestFieldsOverrideText(t *testing.T) {
	const agent, envoy = ztv1.ReadingFailure_READING_FAILURE_AGENT_UNRESPONSIVE, ztv1.ReadingFailure_READING_FAILURE_ENVOY_UNRESPONSIVE
	for r, want := range map[*ztv1.ProxyReading]ztv1.ReadingFailure{
		nil:                                     0,
		{Error: "its agent is busy"}:            0,
		{Error: xds.NoAgentReading}:             agent,
		{Error: xds.NoEnvoyReading + "timeout"}: envoy,
		{Error: xds.NoAgentReading, Failure: envoy}: envoy,
	} {
		if got := pinnedtext.ReadingFailure(r); got != want {
			t.Errorf("ReadingFailure(%v) = %v, want %v", r, got, want)
		}
	}
	const noToken, holder = edgev1.RecheckFailure_RECHECK_FAILURE_NO_REFRESH_TOKEN, edgev1.RecheckFailure_RECHECK_FAILURE_HOLDER_UNREACHABLE
	for s, want := range map[*edgev1.Session]edgev1.RecheckFailure{
		nil:                                     0,
		{Problem: "timeout"}:                    0,
		{Failure: holder}:                       0,
		{Problem: pinnedtext.NoRefreshToken}:    noToken,
		{Problem: pinnedtext.HolderUnreachable}: holder,
		{Problem: pinnedtext.NoRefreshToken, Failure: holder}: holder,
	} {
		if got := pinnedtext.RecheckFailure(s); got != want {
			t.Errorf("RecheckFailure(%v) = %v, want %v", s, got, want)
		}
	}
	failed, forbidden := []string{"the server cannot read pods"}, []string{"the server may not read pods"}
	for r, want := range map[*ztv1.ListExpectedCallsResponse]bool{
		nil:                 false,
		{Unread: failed}:    true,
		{Unread: forbidden}: false,
		{Unread: failed, RequestFailed: new(false)}:   false,
		{Unread: forbidden, RequestFailed: new(true)}: true,
	} {
		if got := pinnedtext.RequestFailed(r); got != want {
			t.Errorf("RequestFailed(%v) = %t, want %t", r, got, want)
		}
	}
}

func TestStoredText(t *testing.T) {
	if got, found := pinnedtext.LoginInAuditDetail("role editor of shop, by a token of ci/main"); got != "ci/main" || !found {
		t.Errorf("got the login %q, want ci/main", got)
	}
	for reason, want := range map[string]string{
		"evidence refused: workload shop/web: the token has expired": "shop",
		"evidence refused: the issuer https://a.example is unknown":  "",
		"workload shop/web does not exist":                           "",
	} {
		if got, found := pinnedtext.NamespaceInRefusal(reason); got != want || found != (want != "") {
			t.Errorf("NamespaceInRefusal(%q) = %q, %t, want %q", reason, got, found, want)
		}
	}
	callers, _ := pinnedtext.IdleCallers("kept by ztctl suggest for CronJob shop/backup, Prometheus (ops/all) and CronJob */* (in another namespace)")
	if !pinnedtext.StartsWithCaller(callers, pinnedtext.CronJob) || pinnedtext.StartsWithCaller(callers, pinnedtext.Prometheus) {
		t.Errorf("the first caller in %q is not recognized as a CronJob", callers)
	}
	if diff := cmp.Diff([]string{"shop", "*"}, pinnedtext.CronJobNamespaces(callers)); diff != "" {
		t.Errorf("the namespaces of the CronJobs (-want +got):\n%s", diff)
	}
}
