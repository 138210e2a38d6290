package agent_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	documents "github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestURLTestsMatchProxies checks that a test of a URL expects "allow" exactly if the request gets through a real gateway
// and a real callee to the application.
func TestURLTestsMatchProxies(t *testing.T) {
	t.Parallel()
	const anonymous = "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http], "
	w := edgetest.New(t, edgetest.Config{Documents: map[string]string{
		"Grant wiki/open": anonymous + "paths: [/*/open]}}",
		"Grant wiki/gold": anonymous + "paths: [/*/gold]}, when: {headers: {x-tier: [gold]}}}",
		"EdgeRoute wiki/wiki": `{gateways: [edge/public], hosts: [wiki.corp.example], rules: [
  {paths: [/old/**], redirect: {path: /}},
  {paths: [/set/**], to: [{service: wiki}], requestHeaders: {set: {x-tier: gold}}},
  {paths: [/add/**], to: [{service: wiki}], requestHeaders: {add: {x-tier: gold}}},
  {paths: [/remove/**], to: [{service: wiki}], requestHeaders: {remove: [x-tier]}},
  {paths: [/match/**], methods: [POST], headers: {x-tier: [gold]}, to: [{service: wiki}]},
  {paths: [/, /plain/**], to: [{service: wiki}]}]}`,
	}}).Start(1)
	stored, err := w.Admin().ListDocuments(t.Context(), &ztv1.ListDocumentsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	var docs []*documents.Document
	for _, d := range stored.GetDocuments() {
		docs = append(docs, &documents.Document{Document: d.GetDocument()})
	}
	ix, token := policy.New("shop.example", docs), "Bearer "+w.Provider.BearerToken("anna", "api", nil)
	anna := &ztv1.User{Provider: "corp", Subject: "id-anna", Claims: map[string]*ztv1.Strings{"groups": {Values: []string{"staff"}}}}
	all, verdicts := &ztv1.Assertion{}, map[string]int{}
	for _, rule := range []string{"old", "set", "add", "remove", "match", "plain", "none"} {
		for _, page := range []string{"open", "gold", "staff"} {
			for _, method := range []string{"GET", "POST"} {
				for _, client := range [][]string{nil, {"x-tier", "gold"}, {"x-tier", "lead"}, {"authorization", token}} {
					address := fmt.Sprintf("%s/%s/%s", edgetest.WikiURL, rule, page)
					test := &ztv1.Test{As: &ztv1.Subject{Gateway: edgetest.Gateway}, Request: method + " " + address, Want: "deny"}
					if client != nil && client[1] == token {
						test.As.User = anna
					} else if client != nil {
						test.Headers = map[string]string{client[0]: client[1]}
					}
					if w.Send(method, address, "", client...).Status == http.StatusOK {
						test.Want = "allow"
					}
					all.Tests, verdicts[test.Want] = append(all.Tests, test), verdicts[test.Want]+1
				}
			}
		}
	}
	assertion := &documents.Document{Document: &ztv1.Document{Metadata: &ztv1.Metadata{Namespace: "wiki"}, Spec: &ztv1.Document_Assertion{Assertion: all}}}
	for _, r := range policy.RunTests(ix, []*documents.Document{assertion}, time.Now()) {
		if r.Problem != nil {
			t.Errorf("the proxies' verdict fails the test with the headers %v: %s", r.Test.GetHeaders(), r.Problem.Message)
		}
	}
	if len(verdicts) != 2 {
		t.Errorf("the proxies gave the verdicts %v, want both", verdicts)
	}
}
