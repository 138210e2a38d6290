package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/structpb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// readOnly lists the arguments with which TestReadOnlyCommands runs each command that changes nothing.
var readOnly = map[string][]string{
	"access list":     {"", "-n $NAMESPACE"},
	"admin list":      {""},
	"apply":           {"--dry-run -f $EDITED"},
	"audit":           {"", "-o sarif", "-n $NAMESPACE", "-f $EDITED", "-f $EDITED --server"},
	"budget":          {"", "$NAMESPACE"},
	"bundle":          {""},
	"ca status":       {""},
	"can":             {"$CALLER $REQUEST", "$CALLER $REQUEST -f $EDITED"},
	"check":           {"", "$NAMESPACE", "$CALLER"},
	"context list":    {""},
	"credential list": {"", "-n $NAMESPACE"},
	"session list":    {"", "anna"},
	"decisions":       {"", "--verdict deny", "--export"},
	"denied":          {"", "--user anna"},
	"explain":         {"$ID", "$ID --grant"},
	"get":             {"", "grants", "-o yaml"},
	"help":            {"", "--all", "ZT1410"},
	"history":         {"--changes"},
	"key status":      {""},
	"lint":            {"-f $SPEC", "-f $EDITED"},
	"log":             {""},
	"log refusals":    {""},
	"log verify":      {""},
	"members":         {""},
	"members list":    {""},
	"plaintext":       {""},
	"plan":            {"-f $EDITED --replay 1h", "-f $EDITED -o markdown", "-f $SPEC --base $EDITED"},
	"promote":         {"--dry-run --after 1s $GRANT"},
	"receipt":         {"$REVISION --all"},
	"rollback":        {"--dry-run $REVISION"},
	"schema":          {""},
	"shadow":          {""},
	"status":          {""},
	"suggest":         {"", "--complete", "--denied", "--new --shadow", "--start 14d", "-n $NAMESPACE", "-f $EDITED"},
	"test":            {"--coverage", "-f $EDITED"},
	"token list":      {""},
	"top":             {"", "--by caller,service,port,grant --window 24h", "--caller $CALLER --grant $GRANT"},
	"ui":              {}, // runs until it is interrupted; see browse
	"unused":          {"", "-f $EDITED"},
	"validate":        {"-f $EDITED"},
	"version":         {""},
	"what-can":        {"$CALLER", "--user anna"},
	"who-can":         {"$REQUEST"},
	"why":             {"$CALLER $REQUEST"},
}

// notReadOnly lists the commands that change the cluster or write files. The import and onboard commands need
// other input than a spec.
var notReadOnly = []string{
	"access approve", "access deny", "access request", "access revoke", "connect",
	"admin add", "admin remove", "backup", "block", "bootstrap", "ca renew", "ca revoke", "ca rotate", "ca taint",
	"context import", "context export", "context set-servers", "context use", "context remove", "credential set", "credential undo", "credential unset", "credential refresh", "credential renew", "session end",
	"deregister", "import consul", "import istio", "import networkpolicy",
	"init", "key drop", "key rotate", "log accept", "log export", "login", "logout", "onboard",
	"members demote", "members promote", "members remove", "members transfer", "shadow end", "token create", "token delete", "unblock",
}

// TestEveryCommandIsClassified fails if a new command is missing from TestReadOnlyCommands.
func TestEveryCommandIsClassified(t *testing.T) {
	var visit func(*cobra.Command)
	visit = func(cmd *cobra.Command) {
		name := strings.TrimPrefix(cmd.CommandPath(), "ztctl ")
		if cmd.Runnable() && !cmd.HasSubCommands() && readOnly[name] == nil && !slices.Contains(notReadOnly, name) {
			t.Errorf("add %q to readOnly or notReadOnly", name)
		}
		for _, sub := range cmd.Commands() {
			visit(sub)
		}
	}
	visit((program{&app.App{}}).root(nil))
}

// TestReadOnlyCommands runs every read-only command against random specs with recorded traffic, and fails if
// a command panics. ZT_SPECS sets the number of specs, and ZT_SEED sets the seed of the first spec.
func TestReadOnlyCommands(t *testing.T) {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	first, count := int(trial.Seed(t)), trial.Length(t, "ZT_SPECS", 2, 4)
	ran := map[string]bool{}
	covered := func() bool {
		return !slices.ContainsFunc(slices.Collect(maps.Keys(readOnly)), func(name string) bool { return !ran[name] })
	}
	// Some commands succeed only for some specs, so the test adds specs until it has covered every command.
	for seed := first; seed < first+count || !covered() && seed < first+30; seed++ {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			m := newRandomMesh(t, seed)
			ran["ui"] = m.browse() || ran["ui"]
			for name, variants := range readOnly {
				for _, args := range variants {
					format := []string{"-o table ", "-o json "}[seed%3/2]
					if code, _ := m.ztctl(name + " " + format + args); code != app.ExitError {
						ran[name] = true
					}
				}
			}
		})
	}
	for name := range readOnly {
		if !ran[name] {
			t.Errorf("ztctl %s never succeeded, so the test does not cover it", name)
		}
	}
}

// randomMesh is a server with a random spec and the decision records of random requests.
type randomMesh struct {
	*mesh.Mesh
	t      *testing.T
	config string
	values map[string]string // the variables in command lines
}

func newRandomMesh(t *testing.T, seed int) *randomMesh {
	m := &randomMesh{t: t, values: map[string]string{}, Mesh: mesh.New(t, mesh.Config{
		TrustDomain: specgen.TrustDomain,
		Tune:        func(c *controlplane.Config) { c.Resolution.Resolver = &oneAddress{netip.MustParseAddr("127.0.0.1")} },
	})}
	m.config = m.Contexts(m.Servers[0])
	specs := rapid.Custom(func(t *rapid.T) [2][]*spec.Document {
		docs := specgen.Valid(t)
		return [2][]*spec.Document{docs, specgen.Edited(t, docs)}
	}).Filter(func(specs [2][]*spec.Document) bool { return spec.Check(specs[1], specgen.TrustDomain) == nil }).Example(seed)
	text := m.save("SPEC", specs[0])
	m.save("EDITED", specs[1])
	m.values["REVISION"] = fmt.Sprint(m.Submit(text).Revision)
	docs := specs[0]
	if seed%2 == 1 { // add the temporary grants with which a user starts to learn
		_, start := m.ztctl("suggest --start 14d")
		if more, problems := spec.Parse([]spec.File{{Name: "start", Content: []byte(start)}}); problems == nil {
			docs = slices.Concat(docs, more)
			m.Submit(m.save("SPEC", docs))
		}
	}
	for _, d := range docs {
		if g := d.GetGrant(); g != nil && (m.values["GRANT"] == "" || g.Mode == "shadow") {
			m.values["GRANT"] = d.Ref().String()
		}
	}
	m.record(docs, rand.New(rand.NewPCG(uint64(seed), 0)))
	return m
}

// save writes documents to a file, stores the path in a variable, and returns the file's content.
func (m *randomMesh) save(variable string, docs []*spec.Document) string {
	var text strings.Builder
	for _, d := range docs {
		text.WriteString("---\n" + spec.YAML(d))
	}
	m.values[variable] = filepath.Join(m.t.TempDir(), "spec.yaml")
	if err := os.WriteFile(m.values[variable], []byte(text.String()), 0o600); err != nil {
		m.t.Fatal(err)
	}
	return text.String()
}

// record enrolls an instance of each workload that serves HTTP, and reports random requests on its behalf.
func (m *randomMesh) record(docs []*spec.Document, random *rand.Rand) {
	ix, requests := policy.New(specgen.TrustDomain, docs), reqgen.New(specgen.TrustDomain, docs)
	for _, service := range requests.Services() {
		w, ok := ix.Workload(service)
		if !ok {
			continue
		}
		var entries []*accesslogv3.TCPAccessLogEntry
		for range 40 {
			r, ok := requests.To(random.IntN, service)
			at := slices.IndexFunc(w.Ports, func(p policy.Port) bool { return p.Name == r.Port })
			if !ok || r.TCP || at < 0 {
				continue
			}
			r.Time = time.Now()
			d, id := ix.Decide(r.Request), fmt.Sprintf("%d-5f0c8a4e-1b7d-4c39-9e62-%012x", r.Time.Unix(), random.Uint32())
			entries = append(entries, logEntry(r.Request, w.Ports[at].Number, d, id))
			if caller, ok := strings.CutPrefix(r.CallerID, "spiffe://"+specgen.TrustDomain+"/ns/"); ok && !d.Allowed && policy.CanonicalPaths(r.Path) != nil {
				m.values["ID"], m.values["NAMESPACE"], m.values["CALLER"] = id, service.Namespace, strings.Replace(caller, "/sa/", "/", 1)
				m.values["REQUEST"] = fmt.Sprintf("%s %s:%s %s", r.Method, service, r.Port, r.Path)
			}
		}
		m.report(m.Enrol(service.String()), entries)
	}
}

func (m *randomMesh) report(from *mesh.Instance, entries []*accesslogv3.TCPAccessLogEntry) {
	client := accesslogservicev3.NewAccessLogServiceClient(m.Dial(m.Servers[0].Addresses().Node, from.Node))
	stream := must(client.StreamAccessLogs(m.t.Context()))
	if err := stream.Send(&accesslogservicev3.StreamAccessLogsMessage{LogEntries: &accesslogservicev3.StreamAccessLogsMessage_TcpLogs{
		TcpLogs: &accesslogservicev3.StreamAccessLogsMessage_TCPAccessLogEntries{LogEntry: entries},
	}}); err != nil {
		m.t.Fatal(err)
	}
	must(stream.CloseAndRecv())
}

// logEntry returns the access log entry that a proxy sends for a request.
func logEntry(r policy.Request, port uint32, d policy.Decision, id string) *accesslogv3.TCPAccessLogEntry {
	tags := map[string]string{"method": r.Method, "path": r.Path, "authority": r.Authority, "id": id, "details": "via_upstream"}
	verdict := map[string]any{"zt_enforced_engine_result": "allowed", "zt_enforced_effective_policy_id": d.Reason}
	if !d.Allowed {
		tags["details"], verdict = "rbac_access_denied_matched_policy["+d.Reason+"]", nil
	}
	for name, value := range tags {
		tags[name] = strings.ToValidUTF8(value, "?")
	}
	return &accesslogv3.TCPAccessLogEntry{CommonProperties: &accesslogv3.AccessLogCommon{
		CustomTags: tags,
		Metadata:   &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{"envoy.filters.http.rbac": must(structpb.NewStruct(verdict))}},
		DownstreamLocalAddress: &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{
			Address: "127.0.0.1", PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: port},
		}}},
		TlsProperties: &accesslogv3.TLSProperties{PeerCertificateProperties: &accesslogv3.TLSProperties_CertificateProperties{
			SubjectAltName: []*accesslogv3.TLSProperties_CertificateProperties_SubjectAltName{
				{San: &accesslogv3.TLSProperties_CertificateProperties_SubjectAltName_Uri{Uri: r.CallerID}},
			},
		}},
	}}
}

// browse requests every view of the console, and fails the test if a view panics or has an internal error. It reports
// whether the map had an edge.
func (m *randomMesh) browse() bool {
	ui := startUI(m.t, m.config, nil)
	defer ui.interrupt()
	call := func(target, body string) string {
		status, response := ui.call("/console/v1/"+target, body)
		if status == http.StatusInternalServerError {
			m.t.Errorf("%s: %s", target, response)
		}
		return response
	}
	var graph struct {
		Edges []struct{ Caller, Service string }
		Nodes []struct{ ID, Kind string }
	}
	if err := json.Unmarshal([]byte(call("map", "")), &graph); err != nil {
		m.t.Fatal(err)
	}
	for _, e := range graph.Edges {
		call("edge?"+url.Values{"caller": {e.Caller}, "service": {e.Service}}.Encode(), "")
	}
	for _, n := range graph.Nodes {
		if n.Kind == "workload" || n.Kind == "external" {
			call("service?name="+n.ID, "")
		}
	}
	for _, target := range []string{"session", "names", "requests", "findings", "changes/" + m.values["REVISION"], "explanation?id=" + m.values["ID"]} {
		call(target, "")
	}
	call("check", string(must(json.Marshal(map[string]string{"question": "can", "caller": m.values["CALLER"], "request": m.values["REQUEST"]}))))
	return len(graph.Edges) > 0
}

// ztctl runs a command line after expanding its variables, and fails the test if the command panics.
func (m *randomMesh) ztctl(line string) (code int, stdout string) {
	args := strings.Fields(line)
	for i, arg := range args {
		args[i] = os.Expand(arg, func(name string) string { return m.values[name] })
	}
	defer func() {
		if p := recover(); p != nil {
			m.t.Errorf("ztctl %s: panic: %v\n%s", strings.Join(args, " "), p, debug.Stack())
		}
	}()
	var out, errs sink
	a := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &errs, Now: time.Now}}
	if code = a.main(m.t.Context(), append(args, "--config", m.config), nil); code == app.ExitError {
		m.t.Logf("ztctl %s: %.200s", strings.Join(args, " "), errs.String())
	}
	return code, out.String()
}
