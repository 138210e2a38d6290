package main

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// personWorld is a gateway at which carl has logged in. He is in the groups staff, payroll and chess. Only a Grant in the
// namespace hr names payroll, and no Grant names chess.
type personWorld struct {
	*edgeWorld
	viewer  reader
	browser *browser.Browser
	denied  map[string]string // decision IDs by path
}

func pathGrant(users, path, more string) string {
	return "{from: {gateways: [edge/public], users: {provider: corp, " + users + "}}, to: {services: [wiki], ports: [http], paths: [" + path + "]}, " + more + "}"
}

// TestQuestionsAboutPeople asks what people can reach, what they used and why they were denied, after real logins.
func TestQuestionsAboutPeople(t *testing.T) {
	t.Parallel()
	const staff, approvers = "claims: {groups: [staff]}", "onRequest: {approvers: {provider: corp, subjects: [id-anna]}}"
	twin := edgetest.User("twin")
	twin.Email = "bob@corp.example"
	e := newEdgeWorld(t, edgetest.Config{
		Mesh:     mesh.Config{Servers: 3},
		Provider: demoidp.Config{Users: []demoidp.User{edgetest.User("carl", "staff", "payroll", "chess"), twin}},
		Documents: map[string]string{
			"EdgeGateway " + edgetest.Gateway: strings.Replace(edgetest.GatewaySpec(""), "namespaces: [wiki]", "namespaces: [wiki, hr]", 1),

			"Grant wiki/staff":  pathGrant(staff, "/", ""),
			"Grant wiki/ops":    pathGrant("claims: {groups: [ops]}", "/ops", ""),
			"Grant wiki/strong": pathGrant(staff+", acr: [mfa]", "/strong", ""),
			"Grant wiki/office": pathGrant(staff, "/office", "when: {sourceCIDRs: [192.0.2.0/24]}"),
			"Grant wiki/trial":  pathGrant("claims: {groups: [chess]}", "/trial", "mode: shadow"),
			"Grant wiki/db":     gatewayGrant(staff, "db", approvers),
			"Workload hr/pay":   "{serves: [{name: db, port: 5432, protocol: tcp}]}",
			"Grant hr/payroll":  "{from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [payroll]}}}, to: {services: [pay]}}",
			"Workload hr/vault": "{serves: [{name: db, port: 5432, protocol: tcp}]}",
			"Grant hr/vault":    "{from: {gateways: [edge/public], users: {provider: corp, " + staff + ", acr: [mfa]}}, to: {services: [vault]}}",
			"Workload spy/spy":  "{serves: [{name: http, port: 80, protocol: http}]}",
			"Grant spy/probe":   "{from: {workloads: [spy], users: {provider: corp, claims: {groups: [chess]}}}, to: {services: [spy]}}",
		},
	})
	w := personWorld{e, newReader(t, e.Mesh, "viewer"), e.Network.Browser(), map[string]string{}}
	w.Visit(w.browser, "carl", edgetest.WikiURL+"/")
	for _, path := range []string{"/ops", "/strong", "/office"} {
		w.denied[path] = w.deny(path, "Cookie", edgetest.Cookie(w.browser, edgetest.WikiURL))
	}
	w.checkReach()
	w.checkDenials()
	w.checkTunnels()
	w.checkEditors()
	w.checkConsole()
	w.checkReportedAddress()
	w.checkChanges()
	w.checkOutages()
}

func (w personWorld) deny(path string, headers ...string) (id string) {
	w.t.Helper()
	resp := w.Get(edgetest.WikiURL+path, headers...)
	if resp.Status != http.StatusForbidden {
		w.t.Fatalf("GET %s: got the status %d, want 403", path, resp.Status)
	}
	return resp.Header.Get(xds.DecisionHeader)
}

// awaits is like shows, but repeats the command until its output has the texts.
func (r reader) awaits(line string, texts ...string) (output string) {
	r.t.Helper()
	if err := poll.For(mesh.Patience, "ztctl "+line, func() error {
		_, stdout, stderr := r.run(line)
		output = stdout + stderr
		for _, text := range texts {
			if !strings.Contains(strings.Join(strings.Fields(output), " "), text) {
				return fmt.Errorf("the output lacks %q:\n%s", text, output)
			}
		}
		return nil
	}); err != nil {
		r.t.Fatal(err)
	}
	r.t.Logf("ztctl %s\n%s", line, output)
	return output
}

// exits is like shows, but also checks the exit code.
func (r reader) exits(want int, line string, texts ...string) {
	r.t.Helper()
	if code, _, _ := r.run(line); code != want {
		r.t.Errorf("ztctl %s: got the exit code %d, want %d", line, code, want)
	}
	r.shows(line, texts...)
}

func (w personWorld) lacks(output string, texts ...string) {
	w.t.Helper()
	for _, text := range texts {
		if strings.Contains(output, text) {
			w.t.Errorf("the output has %q, want it hidden:\n%s", text, output)
		}
	}
}

func (w personWorld) checkReach() {
	v := w.viewer
	w.lacks(v.shows("what-can --user carl@corp.example", "corp:id-carl (carl@corp.example) come from the login at edge/public", "groups chess, payroll, staff",
		"docs.corp.example, wiki.corp.example / allowed grant:wiki/staff", "step-up grant:wiki/strong edge/public needs a login with acr mfa",
		"allowed grant:wiki/office edge/public from 192.0.2.0/24", "on-request grant:wiki/db", "allowed grant:hr/payroll"), "wiki/ops", "wiki/trial")
	w.lacks(v.shows("what-can --user corp:id-carl -n hr -o json", `"state": "allowed"`, `"current": true`), "grant:wiki")
	w.lacks(v.shows("what-can --user carl@corp.example --claim groups=ops", "allowed grant:wiki/ops"), "wiki/staff")
	v.shows("what-can --user corp:stranger", "claims of corp:stranger are unknown", "unknown grant:wiki/staff edge/public needs the group staff")

	v.exits(app.ExitOK, "can https://wiki.corp.example/ --user corp:carl", "allow edge/public for corp:id-carl", "matches only the user name", "claims: groups chess")
	v.exits(app.ExitOK, "can edge/public GET wiki/wiki:http / --user carl@corp.example -o json", `"allowed": true`, `"email": "carl@corp.example"`)
	v.exits(app.ExitDenied, "can https://wiki.corp.example/ops --user carl@corp.example", "deny edge/public", "requires the group ops, which the person lacks")
	v.exits(app.ExitDenied, "can https://wiki.corp.example/ --user carl@corp.example --claim groups=other", "deny edge/public for corp:id-carl")
	v.exits(app.ExitDenied, "can edge/public GET wiki/wiki:http / --user corp:stranger", "unknown edge/public", "claims of corp:stranger are unknown")
	v.exits(app.ExitDenied, "can https://wiki.corp.example/none --user corp:stranger", "deny edge/public")
	v.exits(app.ExitDenied, "can https://wiki.corp.example/ --user corp", "deny edge/public for corp:")
	v.exits(app.ExitError, "can https://wiki.corp.example/ --user nobody@corp.example", "no login or record that you can read has the name")
	v.exits(app.ExitDenied, "why https://wiki.corp.example/ops --user carl@corp.example", "requires the group ops", "come from the login at edge/public")
	v.shows("why https://wiki.corp.example/ --user carl@corp.example", "allows the call by grant wiki/staff")
	v.exits(app.ExitDenied, "why https://wiki.corp.example/ --user corp:stranger", "depends on claims that are unknown")
	v.shows("can edge/public GET wiki/wiki:http / --user corp:a\u202eb", "edge/public for user:corp/a%E2%80%AEb")
}

func (w personWorld) checkDenials() {
	v := w.viewer
	w.lacks(v.shows("explain "+w.denied["/ops"], "the person is corp:id-carl (carl@corp.example)", "claims of that login: groups chess, payroll, staff",
		"grant wiki/ops requires the group ops, which the person lacked", "--grant"), "kind: Grant")
	v.shows("explain "+w.denied["/ops"]+" --grant", "subjects: [id-carl]")
	v.shows("explain "+w.denied["/strong"], "grant wiki/strong requires a login with acr mfa, which the person lacked")
	v.shows("explain "+w.denied["/office"]+" -o json", `"kind": "address"`, "a client address in 192.0.2.0/24 instead of 127.")
	bearer := w.deny("/ops", "Authorization", "Bearer "+w.Provider.BearerToken("anna", "api", nil))
	v.shows("explain "+bearer, "had a bearer token", "grant wiki/ops requires the group ops, which could not be checked")

	v.awaits("denied", "CALLER USER CALLED", "edge/public corp:id-anna, corp:carl@corp.example wiki/wiki:http GET /ops")
	w.lacks(v.awaits("denied --user carl@corp.example", "GET /ops default grant wiki/ops requires the group ops", "acr mfa", "192.0.2.0/24"), "anna")
	v.shows("denied --user carl@corp.example -o json", w.denied["/ops"])
	v.shows("denied --user carl@corp.example --since 2h --until 1h", "no denied request of corp:id-carl")
	v.shows("decisions --verdict deny", "edge/public for corp:carl@corp.example")

	ctx, stop := context.WithCancel(w.t.Context())
	var out, errs sink
	ended := make(chan int)
	go func() {
		ended <- program{&app.App{In: strings.NewReader(""), Out: &out, Err: &errs, Now: time.Now}}.main(ctx, strings.Fields("denied -f --user corp:id-anna --config "+v.config), nil)
	}()
	w.Until("denied --follow shows anna", func() bool { return strings.Contains(out.String(), "for corp:id-anna") })
	stop()
	<-ended
	w.lacks(out.String(), "carl", "/strong")
}

var decisionID = regexp.MustCompile(`\d+-[\da-f-]{36}`)

// checkTunnels explains a tunnel that the servers refuse, and one that the service's proxy denies.
func (w personWorld) checkTunnels() {
	carl, bob := w.laptop("carl"), w.laptop("bob")
	carl.browser = w.browser
	connect := strings.Fields("connect --stdio wiki.wiki.mesh" + w.firstFlags())
	carl.start(nil, connect...).wait()
	id := decisionID.FindString(w.viewer.awaits("denied --user carl@corp.example", "wiki/wiki:db (connection) default (needs an approval) grant wiki/db requires an approval"))
	w.viewer.shows("explain "+id, "grant wiki/db requires an approval")

	bob.start(nil, connect...).wait()
	id = decisionID.FindString(w.viewer.awaits("denied --user corp:id-bob", "grant wiki/db requires the group staff and an approval"))
	w.viewer.shows("explain "+id, "claims of that login: acr", "grant wiki/db requires the group staff and an approval")

	cli := w.CLIToken(w.browser, "carl", "")
	if _, problem := w.Call(logintoken.CLIExchangePath, cli, logintoken.ExchangeRequest{Host: "vault.hr.mesh"}); problem == nil || problem.Code != logintoken.ProblemStepUp {
		w.t.Fatalf("a tunnel without the factor: got the problem %v, want a step-up", problem)
	}
	const factor = "grant hr/vault requires a login with acr mfa, which the person lacked"
	w.viewer.shows("explain "+decisionID.FindString(w.viewer.awaits("denied --user carl@corp.example --service hr/vault", "(needs a step-up)", factor)), factor)

	w.CLIToken(w.Network.Browser(), "twin", "")
	w.viewer.exits(app.ExitError, "what-can --user bob@corp.example", "matches 2 people", "--user corp:id-bob, --user corp:id-twin")
}

// checkEditors tries each way in which an editor could learn about carl's other groups.
func (w personWorld) checkEditors() {
	wiki, edge, spy := newReader(w.t, w.Mesh, "editor", "wiki"), newReader(w.t, w.Mesh, "editor", "edge"), newReader(w.t, w.Mesh, "editor", "spy")
	const carl = " --user carl@corp.example"
	w.lacks(wiki.shows("what-can"+carl, "claims: groups staff (your role", "allowed grant:wiki/staff", "step-up grant:wiki/strong"), "hr/", "confirmed")
	wiki.shows("explain "+w.denied["/ops"], "grant wiki/ops requires the group ops, which the person lacked")
	wiki.exits(app.ExitDenied, "can edge/public TCP hr/pay"+carl, "unknown edge/public", "could not be checked")
	wiki.exits(app.ExitError, "what-can --user twin", "no login or record that you can read") // twin has nothing to do with wiki

	// A dry run and a spec in files change nothing, and neither a shadow Grant nor a Grant for workloads reveals a value.
	probe := filepath.Join(w.t.TempDir(), "probe.yaml")
	if err := os.WriteFile(probe, []byte("{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: wiki, name: probe}, spec: "+
		pathGrant("claims: {groups: [chess]}", "/probe", "")+"}"), 0o600); err != nil {
		w.t.Fatal(err)
	}
	wiki.exits(app.ExitOK, "apply --merge --dry-run -f "+probe)
	for _, r := range []reader{wiki, edge, spy} {
		for _, line := range []string{
			"what-can" + carl, "what-can --user corp:id-carl", "can https://wiki.corp.example/" + carl, "why https://wiki.corp.example/" + carl,
			"explain " + w.denied["/strong"], "denied" + carl, "decisions" + carl,
		} {
			_, stdout, stderr := r.run(line + " -o json")
			w.lacks(stdout+stderr, `"chess"`, `"payroll"`) // only the requirements of a Grant appear, within sentences
		}
	}
	w.lacks(edge.shows("what-can"+carl+" -o json", `"current": true`), "staff")
	spy.exits(app.ExitDenied, "can spy/spy GET spy/spy / --user corp:id-carl", "unknown spy/spy")

	// The editor of an unrelated namespace cannot tell carl from a person who does not exist.
	for _, names := range [][2]string{{"corp:id-carl", "corp:id-none"}, {"carl@corp.example", "none@corp.example"}} {
		_, stdout, stderr := spy.run("what-can -o json --user " + names[0])
		_, wantOut, wantErr := spy.run("what-can -o json --user " + names[1])
		if got := strings.ReplaceAll(stdout+stderr, "carl", "none"); got != wantOut+wantErr {
			w.t.Errorf("what-can for %s:\n%s\nwant the same as for %s:\n%s", names[0], got, names[1], wantOut+wantErr)
		}
	}
	revision := w.revision()
	all := must(w.Admin().GetPerson(w.t.Context(), &ztv1.GetPersonRequest{Provider: "corp", Name: "id-carl", Access: true, DecisionIds: []string{w.denied["/ops"]}}))
	if text := protojson.Format(all); !strings.Contains(text, "chess") || len(all.Denials) != 1 || w.revision() != revision {
		w.t.Errorf("GetPerson by an admin: got %s and revision %d, want all groups, one denial and revision %d", text, w.revision(), revision)
	}
}

func (w personWorld) revision() uint64 {
	return must(w.Admin().ListDocuments(w.t.Context(), &ztv1.ListDocumentsRequest{PageSize: 1})).Revision
}

func (w personWorld) checkConsole() {
	for config, hidden := range map[string][]string{w.viewer.config: nil, newReader(w.t, w.Mesh, "editor", "wiki", "more").config: {"payroll", `"kind":"login"`}} {
		ui := startUI(w.t, config, nil)
		for _, c := range []struct {
			route, body string
			want        []string
		}{
			{route: "people", want: []string{"carl@corp.example"}},
			{route: "person?name=" + url.QueryEscape("carl@corp.example"), want: []string{"grant:wiki/staff", `"use":[{`, "requires the group ops, which the person lacked"}},
			{route: "explanation?id=" + w.denied["/strong"], want: []string{"carl@corp.example", "requires a login with acr mfa, which the person lacked"}},
			{route: "requests?caller=edge/public&service=wiki/wiki", want: []string{"carl@corp.example"}},
			{"check", `{"question": "can", "caller": "edge/public", "request": "GET wiki/wiki:http /", "user": {"provider": "carl@corp.example"}}`, []string{"grant:wiki/staff", "come from the login"}},
			{"check", `{"question": "can", "caller": "edge/public", "request": "GET wiki/wiki:http /", "user": {"provider": "carl"}}`, []string{"grant:wiki/staff", "user name"}},
			{
				"check", `{"question": "can", "caller": "edge/public", "request": "GET wiki/wiki:http /ops", "user": {"provider": "corp", "subject": "carl@corp.example", "claims": {"groups": {"values": ["ops"]}}}}`,
				[]string{"grant:wiki/ops", "the user is corp:id-carl"},
			},
		} {
			status, body := ui.call("/console/v1/"+c.route, c.body)
			body = strings.NewReplacer(`": `, `":`, `[ {`, `[{`).Replace(body)
			for _, text := range c.want {
				if status != http.StatusOK || !strings.Contains(body, text) {
					w.t.Errorf("%s: got the status %d and %s, want %q", c.route, status, body, text)
				}
			}
			w.lacks(body, hidden...)
		}
		ui.interrupt()
	}
}

// checkReportedAddress lets a gateway report carl's address for another subject.
func (w personWorld) checkReportedAddress() {
	gateway := ztv1.NewNodeServiceClient(w.Dial(w.Servers[0].Addresses().Node, w.EnrolAgent(edgetest.Gateway).Node))
	mesh.Retry(w.Mesh, "the report", func() (*ztv1.ReportPeopleResponse, error) {
		return gateway.ReportPeople(w.t.Context(), &ztv1.ReportPeopleRequest{Id: 1, Records: []*ztv1.DecisionRecord{{
			Provider: logintoken.Issuer("corp"), Subject: "id-other", Service: edgetest.Workload, Allowed: true, Person: &ztv1.PersonActivity{Email: "carl@corp.example"},
		}}})
	})
	w.viewer.awaits("decisions --user carl@corp.example", "showing only corp:id-carl", "unverified email address of another subject")
	w.viewer.shows("what-can --user carl@corp.example", "the claims of corp:id-carl")
}

// checkChanges asks again after carl has gained a group, has logged out and has been blocked.
func (w personWorld) checkChanges() {
	v := w.viewer
	w.Provider.SetGroups("carl", "staff", "ops")
	w.Visit(w.Network.Browser(), "carl", edgetest.WikiURL+"/ops")
	v.shows("explain "+w.denied["/ops"], "claims of that login: groups chess", "the person has since gained the group ops", "latest login is allowed")

	must(w.Admin().EndSessions(w.t.Context(), &ztv1.EndSessionsRequest{User: "id-carl"}))
	w.Change(map[string]string{"Block mesh/carl": "{users: {provider: corp, subjects: [id-carl]}, reason: lost laptop}"})
	v.shows("what-can --user carl@corp.example", "that login has ended", "blocked by mesh/carl grant:wiki/ops", "lost laptop")
}

// checkOutages asks again while a server is down. Only the server that an agent has chosen stores that agent's records.
func (w personWorld) checkOutages() {
	holder, callee := w.serverOf(w.Gateways[0]), w.serverOf(w.Callee)
	unused := w.Servers[slices.IndexFunc(w.Servers, func(s *mesh.Server) bool { return s != holder && s != callee })]
	unused.Stop()
	v := reader{w.t, w.Contexts(holder)}
	v.awaits("what-can --user carl@corp.example", "groups ops, staff", "may be incomplete")
	v.awaits("explain "+w.denied["/strong"], "acr mfa, which the person lacked")

	unused.Start()
	holder.Stop()
	v = reader{w.t, w.Contexts(unused)}
	v.awaits("what-can --user corp:id-carl", "groups ops, staff", "could not be read: "+holder.ID()) // every server has the login
	holder.Start()
	v.awaits("what-can --user carl@corp.example", "groups ops, staff")
}

// serverOf returns the server that an agent is connected to.
func (w personWorld) serverOf(a *edgetest.Agent) (server *mesh.Server) {
	w.Until("the agent is connected", func() bool {
		for _, p := range w.Status() {
			i := slices.IndexFunc(w.Servers, func(s *mesh.Server) bool { return s.ID() == p.Server })
			if i >= 0 && p.Connected && p.Address == a.Config.Address {
				server = w.Servers[i]
			}
		}
		return server != nil
	})
	return server
}
