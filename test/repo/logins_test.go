package repo_test

import (
	"maps"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

type claims = map[string]any

func readText(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// documentedRole returns the role that a page's example gives to a JWT from the example's provider, or "".
func documentedRole(t *testing.T, page, provider string, base, changes claims) string {
	t.Helper()
	all := maps.Clone(base)
	maps.Copy(all, changes)
	for _, m := range regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllStringSubmatch(readText(t, page), -1) {
		docs, _ := spec.Parse([]spec.File{{Name: page, Content: []byte(m[1])}}) // TestDocsExamples reports the problems
		ix := policy.New("shop.example", docs)
		if p, ok := ix.Provider(provider); ok {
			if p.CheckSubject(all) != nil {
				return ""
			}
			rights, _ := ix.LoginRights(policy.Token{State: policy.TokenValid, Provider: provider, Claims: all}, time.Now())
			return rights.Role
		}
	}
	t.Fatalf("%s has no example with the provider %s", page, provider)
	return ""
}

// TestDocumentedLogins checks who can log in with the manual's rules. The claims follow each provider's documentation.
func TestDocumentedLogins(t *testing.T) {
	const ci, people = "docs/guides/pipeline.md", "docs/operations/identity-providers.md"
	type change struct {
		claims claims
		role   string
	}
	for provider, c := range map[string]struct {
		page    string
		base    claims
		changes map[string]change
	}{
		"github": {ci, claims{
			"sub": "repo:corp@7/shop@123456:environment:ztmesh", "repository": "corp/shop", "repository_id": "123456", "ref": "refs/heads/main",
			"event_name": "push", "workflow_ref": "corp/shop/.github/workflows/ztmesh.yml@refs/heads/main", "environment": "ztmesh",
		}, map[string]change{
			"the apply job":             {nil, "editor"},
			"the older format of sub":   {claims{"sub": "repo:corp/shop:environment:ztmesh"}, "editor"},
			"the plan job":              {claims{"environment": nil}, "viewer"},
			"another environment":       {claims{"environment": "staging"}, "viewer"},
			"pull_request_target":       {claims{"event_name": "pull_request_target"}, ""},
			"workflow_run":              {claims{"event_name": "workflow_run"}, ""},
			"another workflow on main":  {claims{"workflow_ref": "corp/shop/.github/workflows/test.yml@refs/heads/main"}, ""},
			"another branch":            {claims{"ref": "refs/heads/x", "workflow_ref": "corp/shop/.github/workflows/ztmesh.yml@refs/heads/x"}, ""},
			"a new owner of the name":   {claims{"repository_id": "654321"}, ""},
			"an unapproved outside run": {claims{"event_name": "pull_request_target", "environment": nil}, ""},
		}},
		"gitlab": {ci, claims{
			"sub": "project_path:corp/shop:ref_type:branch:ref:main", "project_id": "20", "ref": "main", "ref_path": "refs/heads/main",
			"ref_protected": "true", "pipeline_source": "push", "environment": "ztmesh",
		}, map[string]change{
			"the apply job":         {nil, "editor"},
			"the plan job":          {claims{"environment": nil}, "viewer"},
			"a merge request":       {claims{"pipeline_source": "merge_request_event"}, ""},
			"a trigger token":       {claims{"pipeline_source": "trigger"}, ""},
			"a tag named main":      {claims{"ref_path": "refs/tags/main"}, ""},
			"an unprotected branch": {claims{"ref_protected": "false"}, ""},
			"another project":       {claims{"project_id": "21"}, ""},
		}},
		"google": {people, claims{
			"aud": "1234-admin.apps.googleusercontent.com", "sub": "1", "hd": "corp.example", "email": "anna@corp.example", "email_verified": true,
		}, map[string]change{
			"the admin":             {nil, "admin"},
			"a consumer account":    {claims{"hd": nil}, ""},
			"an unverified address": {claims{"email_verified": false}, ""},
			"the gateway's token":   {claims{"aud": "1234-edge.apps.googleusercontent.com"}, ""},
		}},
		"entra": {people, claims{"aud": "22222222-2222-2222-2222-222222222222", "sub": "pairwise", "oid": "1", "roles": []any{"mesh-admin"}}, map[string]change{
			"the admin":      {nil, "admin"},
			"many groups":    {claims{"_claim_names": claims{"groups": "src1"}}, "admin"},
			"without an oid": {claims{"oid": nil}, ""},
			"without a role": {claims{"roles": nil}, ""},
		}},
		"okta":     {people, claims{"aud": "0oa1admin", "sub": "1", "groups": []any{"sre"}}, map[string]change{"the admin": {nil, "admin"}}},
		"keycloak": {people, claims{"aud": "ztctl", "sub": "1", "groups": []any{"sre"}}, map[string]change{"the admin": {nil, "admin"}}},
		"dex":      {people, claims{"aud": "ztctl", "sub": "1", "groups": []any{"sre"}}, map[string]change{"the admin": {nil, "admin"}}},
	} {
		for name, change := range c.changes {
			if got := documentedRole(t, c.page, provider, c.base, change.claims); got != change.role {
				t.Errorf("%s, %s: the role is %q, want %q", provider, name, got, change.role)
			}
		}
	}
}

// TestActionGoVersion checks that the GitHub Action builds ztctl with the newest patch release of the module's Go version.
func TestActionGoVersion(t *testing.T) {
	version := regexp.MustCompile(`(?m)^go (\d+\.\d+)`).FindStringSubmatch(readText(t, "go.mod"))[1]
	for _, want := range []string{`go-version: "` + version + `"`, "check-latest: true"} {
		if !strings.Contains(readText(t, "deploy/ci/action.yml"), want) {
			t.Errorf("deploy/ci/action.yml lacks %s", want)
		}
	}
}
