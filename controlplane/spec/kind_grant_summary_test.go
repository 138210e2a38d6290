package spec_test

import (
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func summaryOf(t *testing.T, kind, fields string) string {
	t.Helper()
	text := "{apiVersion: ztmesh.dev/v1alpha1, kind: " + kind + ", metadata: {namespace: shop, name: a}, spec: {" + fields + "}}"
	docs, problems := spec.Parse([]spec.File{{Content: []byte(text)}})
	if problems != nil {
		t.Fatalf("parsing %s: %v", fields, problems)
	}
	return spec.Summary(docs[0], time.Time{})
}

func TestSummaryStatesConditions(t *testing.T) {
	for fields, want := range map[string]string{
		"from: {workloads: [web], users: {provider: corp, subjects: [ada], claims: {groups: [dba, 'on call']}, acr: [gold], amr: [otp], maxAge: 5m}}": `web for users of corp ` +
			`with sub ada and groups dba or "on call" and acr gold and amr otp who logged in within 5m -> api`,
		"from: {workloads: [web]}, when: {headers: {x-tier: [a, b]}, sourceCIDRs: [10.0.0.0/8], cel: \"true &&\\n  true\", " +
			"windows: [{zone: UTC, days: [mon], start: '09:00', end: '17:00'}]}, until: '2099-01-01T00:00:00Z'": "web -> api if header x-tier is a or b " +
			"and within 09:00-17:00 mon UTC and from 10.0.0.0/8 and cel (true && true) until 2099-01-01T00:00:00Z",
		"from: {gateways: [door], users: {provider: corp}}, onRequest: {approvers: {provider: corp, claims: {groups: [sre]}}}": "gateways door " +
			"for users of corp -> api (on request) for at most 1h if approved by users of corp with groups sre",
	} {
		if got := summaryOf(t, "Grant", fields+", to: {services: [api]}"); got != want {
			t.Errorf("the summary of %s:\ngot  %s\nwant %s", fields, got, want)
		}
	}
	const want = "plaintext api:http from 10.0.0.0/24 until 2099-01-01T00:00:00Z"
	if got := summaryOf(t, "Exception", "finding: plaintext, subject: 'api:http', peers: [10.0.0.0/24], owner: me, reason: old, until: '2099-01-01T00:00:00Z'"); got != want {
		t.Errorf("the summary of an Exception: got %q, want %q", got, want)
	}
}

// TestSummariesDiffer checks grants that differ only in parts that a summary could omit or make ambiguous.
func TestSummariesDiffer(t *testing.T) {
	const many, users = "a, b, c, d, e, f, g, ", "from: {workloads: [web], users: {provider: corp, "
	cel := "from: {workloads: [web]}, when: {cel: '" + strings.Repeat("true && ", 20)
	seen := map[string]string{}
	for _, fields := range []string{
		"from: {workloads: [" + many + "x]}", "from: {workloads: [" + many + "y]}",
		users + "subjects: [" + many + "x]}}", users + "subjects: [" + many + "y]}}",
		users + "claims: {groups: [a, b]}}}", users + "claims: {groups: [a or b]}}}",
		cel + "true'}", cel + "false'}",
	} {
		got := summaryOf(t, "Grant", fields+", to: {services: [api]}")
		if other, found := seen[got]; found {
			t.Errorf("both %s and %s have the summary %q, want different summaries", other, fields, got)
		}
		seen[got] = fields
	}
}
