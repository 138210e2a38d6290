package main

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// reader runs ztctl with one role.
type reader struct {
	t      *testing.T
	config string
}

func newReader(t *testing.T, m *mesh.Mesh, role string, namespaces ...string) reader {
	key, csr := m.NewCSR()
	added := mesh.Retry(m, "a reader", func() (*ztv1.AddAdminResponse, error) {
		return m.Admin().AddAdmin(t.Context(), &ztv1.AddAdminRequest{Name: role + strings.Join(namespaces, ""), Role: role, Namespaces: namespaces, Csr: csr})
	})
	x := must(client.NewContext(m.TrustDomain, []string{m.Servers[0].Addresses().Admin}, key, added.Chain, added.Roots))
	r := reader{t, filepath.Join(t.TempDir(), "config.yaml")}
	x.Name = "reader"
	if err := identity.SaveContexts(r.config, &identity.Contexts{Current: x.Name, Contexts: []identity.Context{x}}); err != nil {
		t.Fatal(err)
	}
	return r
}

func (r reader) run(line string) (code int, stdout, stderr string) {
	var out, errs sink
	a := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &errs, Now: time.Now}}
	return a.main(r.t.Context(), append(strings.Fields(line), "--config", r.config), nil), out.String(), errs.String()
}

// shows checks that a command prints some texts, and returns all of its output.
func (r reader) shows(line string, texts ...string) string {
	r.t.Helper()
	_, stdout, stderr := r.run(line)
	r.t.Logf("ztctl %s\n%s%s", line, stdout, stderr)
	for _, text := range texts {
		if !strings.Contains(strings.Join(strings.Fields(stdout+stderr), " "), text) {
			r.t.Errorf("ztctl %s does not print %q", line, text)
		}
	}
	return stdout + stderr
}

// awaitActivity waits until the exported records of people have exactly the given counts.
func (r reader) awaitActivity(flags string, want map[string]uint64) {
	r.t.Helper()
	if err := poll.For(mesh.Patience, "the records of people with "+flags, func() error {
		code, stdout, stderr := r.run("decisions --people --export " + flags)
		got := map[string]uint64{}
		for line := range strings.Lines(stdout) {
			d := &ztv1.DecisionRecord{}
			if err := protojson.Unmarshal([]byte(line), d); err != nil {
				return err
			}
			got[activityKey(d)] += d.Count
		}
		if diff := cmp.Diff(want, got); diff != "" || code != app.ExitOK {
			return fmt.Errorf("exit code %d, counts (-want +got):\n%s%s", code, diff, stderr)
		}
		return nil
	}); err != nil {
		r.t.Fatal(err)
	}
}

func activityKey(d *ztv1.DecisionRecord) string {
	switch p := d.Person; {
	case p.Cause != "":
		return p.Kind + " " + p.Cause
	case p.NoVerdict:
		return p.Kind + " without verdict"
	case !d.Allowed:
		return p.Kind + " denied"
	case d.StillOpen:
		return p.Kind + " open"
	default:
		return p.Kind
	}
}

// TestDecisionsOfPeople checks that the records equal what people did at a real gateway, with the default sampling.
func TestDecisionsOfPeople(t *testing.T) {
	t.Parallel()
	w := newEdgeWorld(t, edgetest.Config{App: acceptUpgrades, Documents: map[string]string{
		"Grant wiki/sockets": "{from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [wiki], ports: [http], paths: [/socket], upgrades: [websocket]}}",
		"Mesh mesh/mesh":     `{trustDomain: shop.example, accessLog: "off"}`,
		"Grant wiki/db":      gatewayGrant("claims: {groups: [staff]}", "db", ""),
	}})
	w.Provider.SetUser(edgetest.User("carl", "staff", "unnamed-group"))
	unused := w.Run(edgetest.Gateway)
	w.Until("an instance that nobody has used is prepared to report a gap", func() bool {
		_, err := os.Stat(filepath.Join(unused.Config.DataDir, "people-delivered"))
		return err == nil
	})
	unused.Stop()
	namesake := edgetest.User("carl@corp.example") // the user name looks like carl's email address
	namesake.Subject, namesake.Email = "id-namesake", "namesake@corp.example"
	w.Provider.SetUser(namesake)
	viewer, carl, other := newReader(t, w.Mesh, "viewer"), w.laptop("carl"), w.Network.Browser()
	send := func(want int, method, path string, headers ...string) (decision string) {
		t.Helper()
		resp := w.Send(method, edgetest.WikiURL+path, "", headers...)
		if resp.Status != want {
			t.Fatalf("%s %s: got the status %d, want %d", method, path, resp.Status, want)
		}
		return resp.Header.Get(xds.DecisionHeader)
	}

	w.Visit(carl.browser, "carl", edgetest.WikiURL+"/")
	w.Visit(other, namesake.Name, edgetest.WikiURL+"/salaries")
	cookie := edgetest.Cookie(carl.browser, edgetest.WikiURL)
	for i := range 20 {
		send(http.StatusOK, "GET", fmt.Sprint("/page/", i), "Cookie", cookie)
		send(http.StatusUnauthorized, "GET", "/anonymous")
	}
	send(http.StatusOK, "GET", "/", "Authorization", "Bearer "+w.Provider.BearerToken("carl", "api", nil))
	crossSite := send(http.StatusForbidden, "POST", "/", "Cookie", cookie, "Origin", "https://other.example")
	send(http.StatusOK, "GET", "/", "Cookie", cookie, "X-Request-Id", "chosen")
	sendInvalidUTF8(t, w, cookie)
	upgrade := must(http.NewRequestWithContext(t.Context(), http.MethodGet, edgetest.WikiURL+"/socket", nil))
	upgrade.Header = http.Header{"Cookie": {cookie}, "Connection": {"Upgrade"}, "Upgrade": {"websocket"}}
	socket := must(w.PooledClient(false).Do(upgrade)).Body
	defer socket.Close()
	input, keyboard := io.Pipe()
	defer keyboard.Close()
	tunnel := carl.start(input, strings.Fields("connect --stdio wiki.wiki.mesh"+w.firstFlags())...)
	want := map[string]uint64{"login": 2, "requests": 25, "requests denied": 1, "tunnel open": 1, "stream open": 1}
	viewer.awaitActivity("--user corp:carl@corp.example", want)
	viewer.awaitActivity("--user corp/id-namesake", map[string]uint64{"login": 1, "requests denied": 1})

	// The gateway keeps the records while no server runs, and an orderly restart leaves no gap.
	w.Servers[0].Stop()
	for range 5 {
		send(http.StatusOK, "GET", "/", "Cookie", cookie)
	}
	socket.Close()
	keyboard.Close()
	tunnel.wait()
	w.Servers[0].Start()
	want = map[string]uint64{"login": 2, "requests": 30, "requests denied": 1, "tunnel": 1, "stream": 1}
	viewer.awaitActivity("--user id-carl", want)

	// The logout of ztctl ends the one session of both logins. The provider's notice about it is no second logout.
	carl.run("logout --no-wait", app.ExitOK) // the stopped instance would never confirm
	if err := w.Provider.SignOut(t.Context(), "carl"); err != nil {
		t.Fatal(err)
	}
	must(w.Admin().EndSessions(t.Context(), &ztv1.EndSessionsRequest{User: namesake.Subject}))
	viewer.awaitActivity("--user namesake@corp.example", map[string]uint64{"login": 1, "requests denied": 1, "logout admin": 1})
	want["logout logout"] = 1
	viewer.awaitActivity("--user carl@corp.example", want)
	viewer.awaitActivity("--user carl@corp.example --verdict deny", map[string]uint64{"requests denied": 1})
	viewer.awaitActivity("--user carl@corp.example --since 2h --until 1h", map[string]uint64{})

	if out := viewer.shows("decisions --user corp:carl@corp.example", "corp:id-carl (carl@corp.example)", "login (ztctl)", "tunnel, ended", "deny cross-site "+crossSite); strings.Contains(out, "missing") {
		t.Errorf("the records have a gap, want none")
	}
	plain := viewer.shows("decisions", "AGO COUNT VERDICT CALLER CALLED REQUEST REASON SHADOW ID", "deny edge/public wiki/wiki:http GET /caf? token",
		"allow edge/public for corp:carl@corp.example wiki.corp.example (login)", "allow edge/public for corp:carl@corp.example wiki/wiki:http (requests)")
	if strings.Contains(plain, "\n\n") || strings.Count(plain, crossSite) != 1 {
		t.Errorf("ztctl decisions prints a second table or repeats a denial, want one table with each denial once")
	}
	viewer.shows("decisions -o json", `"peopleCoverage"`, "unnamed-group")
	viewer.shows("decisions --user carl", "matches only the user name of corp:id-carl")
	viewer.shows("decisions --user corp:nobody", "no record that you can read names")

	// The editors of a service see its use, those of the gateway also the logins, and none of them any group.
	newReader(t, w.Mesh, "editor", "wiki").awaitActivity("--user id-carl", map[string]uint64{"requests": 30, "requests denied": 1, "tunnel": 1, "stream": 1})
	newReader(t, w.Mesh, "editor", "other").awaitActivity("", map[string]uint64{})
	if out := newReader(t, w.Mesh, "editor", "edge").shows("decisions --people -o json", `"kind": "login"`); strings.Contains(out, "staff") {
		t.Errorf("an editor sees the name of a group")
	}

	w.Callee.Stop()
	send(http.StatusServiceUnavailable, "GET", "/", "Authorization", "Bearer "+w.Provider.BearerToken("bob", "api", nil))
	viewer.awaitActivity("--user id-bob", map[string]uint64{"requests without verdict": 1})

	// A recreated account takes precedence in its period, with a warning about the former one.
	recreated, since := edgetest.User("recreated"), time.Now().Format(time.RFC3339Nano)
	recreated.Email = namesake.Email
	w.Provider.SetUser(recreated)
	w.CLIToken(w.Network.Browser(), recreated.Name, "")
	viewer.shows("decisions --user namesake@corp.example --since "+since, "showing only corp:id-recreated", "--user corp:id-namesake")

	// The provider and a change of the gateway end logins without naming the email address.
	w.CLIToken(w.Network.Browser(), "anna", "")
	w.CLIToken(w.Network.Browser(), "bob", "")
	if err := w.Provider.SignOut(t.Context(), "anna"); err != nil {
		t.Fatal(err)
	}
	w.Change(map[string]string{"EdgeGateway " + edgetest.Gateway: edgetest.GatewaySpec("client: other")})
	viewer.awaitActivity("--user bob@corp.example", map[string]uint64{"requests without verdict": 1, "login": 1, "logout settings": 1})
	viewer.shows("decisions --user anna@corp.example", "edge/public logout - 1 - provider")
}

// sendInvalidUTF8 sends two allowed requests with bytes that a protobuf string cannot hold. Only HTTP/2 allows them in a path.
// It also sends a denied request, whose decision record must survive too.
func sendInvalidUTF8(t *testing.T, w *edgeWorld, cookie string) {
	anonymous := must(http.NewRequestWithContext(t.Context(), http.MethodGet, edgetest.WikiURL, nil))
	anonymous.URL.Opaque = "/caf\xe9"
	must(w.PooledClient(true).Do(anonymous)).Body.Close()
	for http2, change := range map[bool]func(*http.Request){
		true:  func(r *http.Request) { r.URL.Opaque = "/caf\xe9" },
		false: func(r *http.Request) { r.Header.Set("Upgrade", "caf\xe9") },
	} {
		req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, edgetest.WikiURL, nil))
		req.Header.Set("Cookie", cookie)
		change(req)
		resp := must(w.PooledClient(http2).Do(req))
		if resp.Body.Close(); resp.StatusCode != http.StatusOK {
			t.Fatalf("a request with Latin-1 text: got the status %d, want 200", resp.StatusCode)
		}
	}
}

// acceptUpgrades is an application that keeps each WebSocket open until its client closes it.
func acceptUpgrades(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Upgrade") != "websocket" {
		return
	}
	if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
		defer conn.Close()
		io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
		io.Copy(io.Discard, conn)
	}
}

// TestReportsOfPeopleAreStoredOnce repeats reports at other servers, as an agent does if it gets no response.
func TestReportsOfPeopleAreStoredOnce(t *testing.T) {
	t.Parallel()
	w := edgetest.New(t, edgetest.Config{Mesh: mesh.Config{Servers: 3}})
	viewer, gateway := newReader(t, w.Mesh, "viewer"), w.EnrolAgent(edgetest.Gateway)
	request := func(id uint64, resent bool, p *ztv1.PersonActivity) *ztv1.ReportPeopleRequest {
		return &ztv1.ReportPeopleRequest{Slot: uint32(id), Id: id, Resent: resent, Records: []*ztv1.DecisionRecord{{
			Provider: logintoken.Issuer("corp"), Subject: "id-anna", Service: edgetest.Workload, Allowed: true, Count: 10, Person: p,
		}}}
	}
	report := func(server int, wantPostponed bool, req *ztv1.ReportPeopleRequest) {
		t.Helper()
		c := ztv1.NewNodeServiceClient(w.Dial(w.Servers[server].Addresses().Node, gateway.Node))
		w.Until(fmt.Sprintf("report %d is postponed: %t", req.Id, wantPostponed), func() bool {
			resp := mesh.Retry(w.Mesh, "a response", func() (*ztv1.ReportPeopleResponse, error) { return c.ReportPeople(t.Context(), req) })
			return resp.Postponed == wantPostponed
		})
	}
	report(2, false, request(1, false, nil))
	report(2, false, request(1, true, nil))
	report(1, false, request(1, true, nil))
	w.Servers[2].Stop()
	report(1, true, request(1, true, nil))
	report(1, true, request(2, true, nil))
	report(1, false, request(3, false, &ztv1.PersonActivity{Kind: "tunnel", Id: "t", Ended: true}))
	report(0, false, request(4, false, &ztv1.PersonActivity{Kind: "tunnel", Id: "t"}))
	report(0, false, request(5, false, &ztv1.PersonActivity{Kind: "login"})) // only a server records logins
	w.Servers[2].Start()
	report(1, false, request(1, true, nil))
	report(1, false, request(2, true, nil))
	viewer.awaitActivity("", map[string]uint64{"requests": 30, "tunnel": 1})

	// Only the record of the person has this decision ID.
	denial := request(7, false, nil)
	id := fmt.Sprintf("%d-00000000-0000-0000-0000-000000000000", time.Now().Add(-30*time.Minute).Unix())
	r := denial.Records[0]
	r.Allowed, r.Ids, r.Reason, r.Port, r.Method, r.Path = false, []string{id}, "rbac_access_denied_matched_policy[default-deny]", "http", "GET", "/salaries"
	report(0, false, denial)
	viewer.shows("explain "+id, "deny edge/public for corp:id-anna wiki/wiki:http GET /salaries default")

	// A subject that equals another person's email address does not hide that person, and a foreign service is not accepted.
	report(0, false, request(8, false, &ztv1.PersonActivity{Email: "anna@corp.example"}))
	namesake := request(9, false, nil)
	namesake.Records[0].Subject, namesake.Records[0].Service = "anna@corp.example", "prod/db"
	report(0, false, namesake)
	viewer.shows("decisions --user anna@corp.example", "edge/public requests - 10 allow (the gateway does not serve prod/db)",
		"is also the verified email address of another subject", "--user corp:id-anna")

	checkLostInstances(t, w, viewer)

	for _, req := range []*ztv1.ListDecisionsRequest{{Logins: true}, {Latest: true}} {
		if _, err := must(w.Admin().ListDecisions(t.Context(), req)).Recv(); status.Code(err) != codes.InvalidArgument {
			t.Errorf("listing %v without people: got %v, want InvalidArgument", req, err)
		}
	}

	sidecar := ztv1.NewNodeServiceClient(w.Dial(w.Servers[0].Addresses().Node, w.EnrolAgent(edgetest.Workload).Node))
	w.Until("the report of a sidecar is rejected", func() bool {
		_, err := sidecar.ReportPeople(t.Context(), request(6, false, nil))
		return status.Code(err) == codes.FailedPrecondition
	})
}

// checkLostInstances removes an instance that has stopped and one that was lost. Both have reported to two servers.
func checkLostInstances(t *testing.T, w *edgetest.World, viewer reader) {
	last := time.Now().Truncate(time.Second).Add(-5 * time.Minute)
	for _, stopped := range []bool{true, false} {
		instance := w.EnrolAgent(edgetest.Gateway)
		for server, req := range []*ztv1.ReportPeopleRequest{
			{Id: 1, CompleteUntil: timestamppb.New(last.Add(-time.Minute))}, {Id: 1, CompleteUntil: timestamppb.New(last), Stopped: stopped},
		} {
			c := ztv1.NewNodeServiceClient(w.Dial(w.Servers[server].Addresses().Node, instance.Node))
			mesh.Retry(w.Mesh, "a confirmation", func() (*ztv1.ReportPeopleResponse, error) { return c.ReportPeople(t.Context(), req) })
		}
		c := ztv1.NewNodeServiceClient(w.Dial(w.Servers[0].Addresses().Node, instance.Node))
		mesh.Retry(w.Mesh, "the deregistration", func() (*ztv1.DeregisterResponse, error) { return c.Deregister(t.Context(), &ztv1.DeregisterRequest{}) })
		last = last.Add(time.Minute)
	}
	want := last.Add(-time.Minute - xds.PeopleLogInterval)
	var gaps []*ztv1.DecisionGap
	w.Until("the lost instance has a gap", func() bool {
		_, stdout, _ := viewer.run("decisions --people -o json")
		resp := &ztv1.ListDecisionsResponse{}
		err := protojson.Unmarshal([]byte(stdout), resp)
		gaps = slices.DeleteFunc(resp.GetCoverage().GetGaps(), func(g *ztv1.DecisionGap) bool { return g.Workload == "" })
		return err == nil && len(gaps) > 0
	})
	if len(gaps) != 1 || gaps[0].Cause != "undelivered" || !gaps[0].From.AsTime().Equal(want) {
		t.Errorf("got the gaps %v, want only one from %s for the lost instance", gaps, want)
	}
}
