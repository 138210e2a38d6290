package console

import (
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// asShellSees runs a command with a shell function in place of ztctl. It returns the arguments and the input.
func asShellSees(t *testing.T, command string) (args []string, input string) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), "sh", "-c", "ztctl() { printf '%s\\n' \"$@\" ---input; cat; }\n"+command).Output()
	if err != nil {
		t.Fatalf("%s: %v", command, err)
	}
	words, input, _ := strings.Cut(string(out), "\n---input\n")
	return strings.Split(words, "\n"), input
}

// merge applies the document of a fix as the fix's command does.
func merge(t *testing.T, m *mesh.Mesh, fix *consolev1.Fix) {
	t.Helper()
	args, input := asShellSees(t, fix.GetCommand())
	if !slices.Equal(args, []string{"apply", "--merge", "-f", "-", "--context", "my prod"}) || input != fix.Yaml {
		t.Fatalf("the command %q runs with the arguments %q and the input %q", fix.Command, args, input)
	}
	mesh.Retry(m, "the fix is applied", func() (*ztv1.ApplyResponse, error) {
		return m.Admin().Apply(t.Context(), &ztv1.ApplyRequest{Merge: true, Files: []*ztv1.File{{Content: []byte(input)}}})
	})
}

func explanationQuery(d *ztv1.Denial) []string {
	return []string{"caller", d.Caller, "service", d.Service, "port", d.Port, "host", d.Host, "method", d.Method, "path", d.Path, "lastPath", d.LastPath, "reason", d.Reason}
}

// TestDenials follows the denials of a real proxy to their fixes.
func TestDenials(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(doc("Workload", "shop/web", "") + doc("Workload", "bank/payments", "") +
		doc("Workload", "shop/orders", `serves: [{name: http, port: 8443, protocol: http, target: "`+m.NewApp()+`"}]`) +
		doc("Grant", "shop/read", "from: {workloads: [web]}, to: {services: [orders], methods: [GET], paths: [/orders/**]}"))
	orders, web := m.Run("shop/orders"), m.Certificate("spiffe://shop.example/ns/shop/sa/web")
	b := open(t, m.Contexts(m.Servers[0]))
	const odd = "/it's/$(date)"
	listed := map[string]*ztv1.Denial{}
	m.Until("the denials are listed", func() bool {
		for _, request := range []string{"DELETE /orders/7", "DELETE /orders/8", "PUT " + odd} {
			method, path, _ := strings.Cut(request, " ")
			orders.Raw(8443, web, mesh.Request(method, "orders.shop.mesh", path))
		}
		for _, d := range get(b, &ztv1.ListDeniedResponse{}, "/v1alpha1/denied").Denied {
			listed[d.Method] = d
		}
		return listed["DELETE"].GetPath() == "/orders/*" && listed["PUT"] != nil
	})
	// Only agents report callers without TLS, so this denial is explained from its link.
	listed[""] = &ztv1.Denial{Caller: "10.9.9.9", Service: "shop/orders", Port: "http", Reason: "transport"}

	var requests *consolev1.ListRequestsResponse
	m.Until("the edge has more than one record", func() bool {
		requests = get(b, &consolev1.ListRequestsResponse{}, "/console/v1/requests", "caller", "shop/*", "service", "shop/orders", "limit", "1")
		return len(requests.Records) == 1 && requests.More && len(requests.Records[0].Ids) > 0
	})
	id := requests.Records[0].Ids[0]
	if x := get(b, &consolev1.ExplainDenialResponse{}, "/console/v1/explanation", "id", id); x.Record.Path != requests.Records[0].Path || x.Fix == nil {
		t.Errorf("the explanation of %s is %v", id, x)
	}
	if got := get(b, &consolev1.ListRequestsResponse{}, "/console/v1/requests", "caller", "bank/*"); len(got.Records) > 0 {
		t.Errorf("the requests from bank are %v", got)
	}
	if got := get(b, &consolev1.GetEdgeResponse{}, "/console/v1/edge", "caller", "shop/web", "service", "shop/orders"); len(got.Denials) != 2 || !strings.Contains(got.Permissions[0].Yaml, "name: read") {
		t.Errorf("the edge is %v", got)
	}
	m.Until("the service lists its instance", func() bool {
		s := get(b, &consolev1.GetServiceResponse{}, "/console/v1/service", "name", "shop/orders")
		return len(s.Instances) == 1 && s.Instances[0].Health == healthy && s.Instances[0].CertificateExpires.AsTime().After(time.Now()) && s.Ports[0].Protocol == "http"
	})

	// An editor of another namespace learns nothing about the requests, even from a link.
	editor := open(t, editorContexts(t, m, "bob", "bank"))
	if got := get(editor, &consolev1.ListRequestsResponse{}, "/console/v1/requests"); len(got.Records) > 0 {
		t.Errorf("the editor sees the requests %v", got)
	}
	if failed := editor.try(&consolev1.ExplainDenialResponse{}, "/console/v1/explanation", "id", id); failed.GetReason() != "not-found" {
		t.Errorf("the editor's explanation failed with %v", failed)
	}
	if x := get(editor, &consolev1.ExplainDenialResponse{}, "/console/v1/explanation", explanationQuery(listed["DELETE"])...); x.Record.Count != 0 || !strings.Contains(fmt.Sprint(x.Notes), "relies only on the link") {
		t.Errorf("the editor's explanation is %v", x)
	}
	if diff := cmp.Diff([]string{"shop/web -> shop/orders unknown shop/read"}, describe(get(editor, &consolev1.GetMapResponse{}, "/console/v1/map").Edges)); diff != "" {
		t.Errorf("the editor's edges (-want +got):\n%s", diff)
	}

	for _, c := range []struct{ method, inFix string }{{"DELETE", "paths: [/orders/*]"}, {"PUT", "methods: [PUT]"}, {"", "kind: Exception"}} {
		query := explanationQuery(listed[c.method])
		x := get(b, &consolev1.ExplainDenialResponse{}, "/console/v1/explanation", query...)
		if x.AllowedNow || x.Summary == "" || !strings.Contains(x.Fix.GetYaml(), c.inFix) || c.method != "" && x.Nearest[0].Grant == "" {
			t.Fatalf("the explanation of %v is %v", listed[c.method], x)
		}
		if len(x.Fix.Conflicts) > 0 {
			t.Errorf("the explanation of %v has a needless warning: %v", listed[c.method], x)
		}
		merge(t, m, x.Fix)
		if x := get(b, x, "/console/v1/explanation", query...); !x.AllowedNow || x.Fix != nil {
			t.Errorf("the explanation after the fix is %v", x)
		}
	}
}

// TestReportedTraffic checks the map against traffic that a server has counted.
func TestReportedTraffic(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(doc("Workload", "shop/web", "") + doc("Workload", "shop/cart", "") + doc("Workload", "bank/payments", "") +
		doc("Workload", "shop/orders", servesHTTP) + doc("Service", "shop/all-orders", "workloads: [orders]") +
		doc("Grant", "shop/web", "from: {workloads: [web]}, to: {services: [orders]}") +
		doc("Grant", "shop/cart", "from: {workloads: [cart]}, to: {services: [orders]}"))
	orders := m.EnrolAgent("shop/orders")
	conn := m.Servers[0].Dial(orders.Address, orders.Node)
	defer conn.Close()
	stream := must(ztv1.NewNodeServiceClient(conn).ReportTraffic(t.Context()))
	if err := stream.Send(&ztv1.ReportTrafficRequest{Epoch: 1, Sequence: 1, Age: durationpb.New(20 * time.Second), Samples: []*ztv1.TrafficSample{
		{Peer: "spiffe://shop.example/ns/shop/sa/web", Port: "http", Reason: "grant:shop/web", Status: 200, Count: 600},
	}}); err != nil {
		t.Fatal(err)
	}
	must(stream.Recv())

	b := open(t, m.Contexts(m.Servers[0]))
	want := []string{"shop/cart -> shop/orders unused shop/cart", "shop/web -> shop/orders used shop/web"}
	m.Until("the map has the traffic", func() bool {
		edges := get(b, &consolev1.GetMapResponse{}, "/console/v1/map").Edges
		return slices.Equal(describe(edges), want) && edges[1].Rates.GetRequests() > 0
	})
	s := get(b, &consolev1.GetServiceResponse{}, "/console/v1/service", "name", "shop/all-orders")
	if s.Node.Kind != "service" || s.Node.Rates.GetRequests() == 0 || !slices.Equal(describe(s.Callers), want) || s.Instances[0].Health != "disconnected" ||
		s.Permissions[0].Removal == nil || s.Permissions[1].Usage != stateUsed {
		t.Errorf("the service is %v", s)
	}
	if s := get(b, s, "/console/v1/service", "name", "shop/orders", "port", "http"); !slices.Equal(describe(s.Callers), want) {
		t.Errorf("the callers of port http are %q, want %q", describe(s.Callers), want)
	}
	for _, target := range []string{"/console/v1/service?name=shop/nothing", "/console/v1/edge?caller=shop/orders&service=shop/web"} {
		if failed := b.decode(b.send("GET", target, ""), &consolev1.GetEdgeResponse{}); failed.GetReason() != "not-found" {
			t.Errorf("%s failed with %v", target, failed)
		}
	}

	hidden := get(open(t, editorContexts(t, m, "bob", "bank")), &consolev1.GetServiceResponse{}, "/console/v1/service", "name", "shop/orders")
	if !hidden.Node.Restricted || hidden.Node.Rates != nil || len(hidden.Callers) != 2 ||
		slices.ContainsFunc(hidden.Callers, func(e *consolev1.Edge) bool { return e.State != stateUnknown || e.Rates != nil }) {
		t.Errorf("an editor of another namespace sees %v", hidden)
	}
}

func TestCheckAccess(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Submit(doc("Workload", "shop/web", "") + doc("Workload", "shop/cart", "") + doc("Workload", "shop/orders", servesHTTP) +
		doc("Grant", "shop/read", "from: {workloads: [web]}, to: {services: [orders], methods: [GET]}"))
	b := open(t, m.Contexts(m.Servers[0]))
	check := func(req *consolev1.CheckAccessRequest) (*consolev1.CheckAccessResponse, *consolev1.Error) {
		resp := &consolev1.CheckAccessResponse{}
		return resp, b.decode(b.send("POST", "/console/v1/check", string(must(protojson.Marshal(req)))), resp)
	}
	if got := get(b, &consolev1.ListNamesResponse{}, "/console/v1/names"); len(got.Workloads) != 3 || len(got.Services) != 1 || got.Services[0].Ports[0].Name != "http" {
		t.Errorf("the names are %v", got)
	}
	if got, failed := check(&consolev1.CheckAccessRequest{Question: "who-can", Request: "shop/orders"}); len(got.WhoCan.GetCallers()) != 1 {
		t.Errorf("who-can: %v, %v", got, failed)
	}
	if got, failed := check(&consolev1.CheckAccessRequest{Question: "what-can", Caller: "shop/web"}); len(got.WhatCan.GetAccess()) == 0 {
		t.Errorf("what-can: %v, %v", got, failed)
	}
	if got, failed := check(&consolev1.CheckAccessRequest{Question: "why", Caller: "shop/cart", Request: "POST http://me:secret@orders.shop.mesh/a"}); got.Fix == nil || strings.Contains(got.Command, "secret") {
		t.Errorf("why: %v, %v", got, failed)
	}

	req := &consolev1.CheckAccessRequest{Question: "can", Caller: "shop/web", Request: "POST orders /it's/$(date)", Headers: map[string]string{"X-Note": "`date` \"a\""}}
	got, failed := check(req)
	if failed != nil || got.Can.Allowed || got.Fix == nil {
		t.Fatalf("can: %v, %v", got, failed)
	}
	if args, _ := asShellSees(t, got.Command); !slices.Equal(args, []string{"can", req.Caller, req.Request, "--header=x-note=`date` \"a\"", "--context", "my prod"}) {
		t.Errorf("the command %q runs with the arguments %q", got.Command, args)
	}
	merge(t, m, got.Fix)
	if got, failed := check(req); !got.Can.GetAllowed() || got.Fix != nil {
		t.Errorf("can after the fix: %v, %v", got, failed)
	}

	for _, req := range []*consolev1.CheckAccessRequest{
		{Question: "apply", Caller: "shop/web", Request: "GET orders /"},
		{Question: "can", Request: "GET orders /"},
		{Question: "can", Caller: "shop/web"},
		{Question: "can", Caller: "shop/web", Request: "nonsense"},
		{Question: "can", Caller: "--config=x", Request: "GET orders /"},
		{Question: "can", Caller: "shop/web", Request: "GET orders /", Headers: map[string]string{"a": "b\nc"}},
	} {
		if _, failed := check(req); failed.GetReason() != "invalid" {
			t.Errorf("%v failed with %v", req, failed)
		}
	}
}

func TestChanges(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	workloads := doc("Workload", "shop/web", "") + doc("Workload", "shop/orders", servesHTTP)
	grant := func(method string) string {
		return doc("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [orders], methods: ["+method+"]}")
	}
	first := m.Submit(workloads + grant("GET")).Revision
	m.Enrol("shop/orders") // creates a revision that is not in the history
	changed := m.Submit(workloads + grant("PUT")).Revision
	blocked := mesh.Retry(m, "a Block", func() (*ztv1.BlockResponse, error) {
		return m.Admin().Block(t.Context(), &ztv1.BlockRequest{Namespace: "shop", Name: "b", IdempotencyKey: "block", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "test"}})
	}).Revision
	lifted := mesh.Retry(m, "the Block is lifted", func() (*ztv1.UnblockResponse, error) {
		return m.Admin().Unblock(t.Context(), &ztv1.UnblockRequest{Namespace: "shop", Name: "b", IdempotencyKey: "unblock"})
	}).Revision
	removed := m.Submit(workloads).Revision

	b := open(t, m.Contexts(m.Servers[0]))
	requests := func(changes []*consolev1.AccessChange) (text string) {
		for _, c := range changes {
			text += strings.Fields(c.Requests)[0]
		}
		return text
	}
	for _, c := range []struct {
		revision           uint64
		gained, lost, undo string
	}{
		{first, "GET", "", ""},
		{changed, "PUT", "GET", fmt.Sprintf("ztctl rollback %d --namespaces shop --context 'my prod'", first)},
		{blocked, "", "PUT", "ztctl unblock shop/b --context 'my prod'"},
		{lifted, "PUT", "", ""},
		{removed, "", "PUT", fmt.Sprintf("ztctl rollback %d --namespaces shop --context 'my prod'", lifted)},
	} {
		got := get(b, &consolev1.GetChangeResponse{}, fmt.Sprint("/console/v1/changes/", c.revision))
		if requests(got.Gained) != c.gained || requests(got.Lost) != c.lost || got.Undo.GetCommand() != c.undo || got.Who == "" || len(got.Documents) == 0 {
			t.Errorf("revision %d is %v, want %+v", c.revision, got, c)
		}
	}
	m.Until("the rollout waits for the disconnected proxy", func() bool {
		return get(b, &consolev1.GetChangeResponse{}, fmt.Sprint("/console/v1/changes/", removed)).Rollout.GetCounts().GetUnconfirmed() == 1
	})
	if failed := b.try(&consolev1.GetChangeResponse{}, fmt.Sprint("/console/v1/changes/", removed+100)); failed.GetReason() != "not-found" {
		t.Errorf("a future revision failed with %v", failed)
	}
}

func TestDiffLines(t *testing.T) {
	const long = "a\nb\nc\nd\ne\nf\ng\nh\ni\nj\nk\nl\nm\nn\no\np\nq\nr\ns\nt\n"
	versions := []string{"", "a\n", "- a\n@@ b\n", long, strings.NewReplacer("f\n", "F\n", "o\n", "").Replace(long), "z\n" + long + "+\n"}
	for _, before := range versions {
		for _, after := range versions {
			var old, current string
			for _, l := range diffLines(before, after) {
				if l.Op != "+" {
					old += l.Text + "\n"
				}
				if l.Op != "-" {
					current += l.Text + "\n"
				}
			}
			if old != before || current != after {
				t.Errorf("the diff from %q to %q leads from %q to %q", before, after, old, current)
			}
		}
	}
}

func TestFindings(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Submit(doc("Workload", "shop/orders", servesHTTP) + doc("Grant", "shop/all", "from: {anyWorkload: true}, to: {services: [orders]}, owner: '<b>team</b>'"))
	for _, contexts := range []string{m.Contexts(m.Servers[0]), editorContexts(t, m, "bob", "bank")} {
		got := get(open(t, contexts), &consolev1.ListFindingsResponse{}, "/console/v1/findings")
		i := slices.IndexFunc(got.Rules, func(r *consolev1.Rule) bool { return r.Id == "any-caller" })
		if i < 0 || got.Rules[0].Severity != "high" || got.Rules[len(got.Rules)-1].Severity != "low" {
			t.Fatalf("the findings are %v", got)
		}
		if f := got.Rules[i].Findings[0]; f.Owner != "<b>team</b>" || !strings.HasSuffix(f.Fix.Command, " --context 'my prod'") {
			t.Errorf("the finding is %v", f)
		}
		if strings.Contains(fmt.Sprint(got.NotChecked), errReadOnly.message) {
			t.Errorf("the allow-list lacks a method that the audit needs: %v", got.NotChecked)
		}
	}
}
