package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/google/go-cmp/cmp"
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/cmd/cli/clitest"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/findings"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/internal/zttest/sarif"
)

func readReport(t *testing.T, text string) (r findings.Report) {
	t.Helper()
	if err := json.Unmarshal([]byte(text), &r); err != nil {
		t.Fatal(err)
	}
	return r
}

func findingNames(r findings.Report) (out []string) {
	for _, f := range r.Findings {
		out = append(out, f.Rule+" "+f.Subject)
	}
	return out
}

// checkFindings checks that each finding is complete, that ztctl accepts its fix command, and that the SARIF
// report in text contains the same findings.
func checkFindings(t *testing.T, r findings.Report, text string) {
	t.Helper()
	run := sarif.Read(t, []byte(text))
	r.Findings = slices.DeleteFunc(slices.Clone(r.Findings), func(f findings.Finding) bool { return f.Accepted })
	if len(run.Results) != len(r.Findings) || len(run.Invocations[0].ToolExecutionNotifications) != len(r.NotChecked) {
		t.Fatalf("SARIF has %d of %d findings, or not all gaps:\n%s", len(run.Results), len(r.Findings), text)
	}
	var commands []string
	for i, f := range r.Findings {
		if f.Owner == "" || f.Message == "" || len(f.Evidence) == 0 || f.Fix.Action == "" || !strings.HasPrefix(f.Fix.Command, "ztctl ") {
			t.Errorf("incomplete: %+v", f)
		}
		commands = append(commands, f.Fix.Command)
		result := run.Results[i]
		rule, at := run.Tool.Driver.Rules[result.RuleIndex], result.Locations[0].PhysicalLocation
		if *rule.ID != f.Rule || result.PartialFingerprints["primaryLocationLineHash"] != f.Fingerprint+":1" ||
			*at.Region.StartLine != max(f.Line, 1) || !strings.Contains(*at.ArtifactLocation.URI, filepath.Base(f.File)) && f.File != "" {
			t.Errorf("result %d of SARIF differs from %+v", i, f)
		}
	}
	clitest.Examples(t, func() *cobra.Command {
		root := (program{&app.App{}}).root(nil)
		root.Example = strings.Join(commands, "\n")
		return root
	})
}

func TestAuditDemo(t *testing.T) {
	t.Parallel()
	const demo = "../../deploy/demo/spec"
	r := readReport(t, runZtctl(t, app.ExitOK, "audit", "-f", demo, "--fail-on", "high", "-o", "json"))
	want := []string{
		"l4-grant Grant bank/orders-pays",
		"endless-grant Grant bank/orders-pays", "endless-grant Grant bank/payments-keeps-books", "endless-grant Grant bank/web-shows-payments",
		"endless-grant Grant shop/web-reads-catalog", "endless-grant Grant shop/web-uses-orders",
		"untested-grant Grant bank/orders-pays", "untested-grant Grant bank/web-shows-payments", "untested-grant Grant shop/web-reads-catalog",
	}
	if diff := cmp.Diff(want, findingNames(r)); diff != "" {
		t.Errorf("findings (-want +got):\n%s", diff)
	}
	text := runZtctl(t, app.ExitDenied, "audit", "-f", demo, "--fail-on", "medium", "-o", "sarif")
	checkFindings(t, r, text)
	if sarif.Validate(t, []byte(strings.Replace(text, `"level": "warning"`, `"level": "medium"`, 1))) == nil {
		t.Error("the schema accepts a level that SARIF does not have")
	}
}

// auditedFleet is a mesh with two servers, and an agent and a proxy for each of shop/web and shop/orders.
type auditedFleet struct {
	*mesh.Mesh
	t         *testing.T
	dir       string // directory for the files that commands read and write
	key       *ecdsa.PrivateKey
	variables map[string]string // values of the variables in the testdata/audit files
	egress    string            // egress address of shop/web
	// sockets are the listening sockets that the agent of shop/orders reports. They are faked because the
	// real sockets belong to the test machine. The system tests check real sockets on separate hosts.
	sockets atomic.Pointer[[]agent.Socket]
}

func newAuditedFleet(t *testing.T) *auditedFleet {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	f := &auditedFleet{Mesh: mesh.New(t, mesh.Config{Servers: 2}), t: t, dir: t.TempDir(), key: must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))}
	f.variables = map[string]string{
		"APP": f.NewApp(), "UNTIL": time.Now().AddDate(0, 1, 0).UTC().Format(time.RFC3339),
		"KEYS": string(must(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: f.key.Public()}}}))),
	}
	f.sockets.Store(&[]agent.Socket{{Address: netip.MustParseAddrPort(f.variables["APP"])}})
	f.Apply(f.document("clean.yaml"))
	f.egress = f.startAgent("shop/web", func() []agent.Socket { return nil })
	f.startAgent("shop/orders", func() []agent.Socket { return *f.sockets.Load() })
	return f
}

// document returns the contents of a file in testdata/audit with its variables expanded.
func (f *auditedFleet) document(name string) string {
	return os.Expand(string(must(os.ReadFile(filepath.Join("testdata/audit", name)))), func(v string) string { return f.variables[v] })
}

// write writes documents to a file in f.dir and returns its path.
func (f *auditedFleet) write(name string, documents ...string) string {
	path := filepath.Join(f.dir, name)
	if err := os.WriteFile(path, []byte(strings.Join(documents, "---\n")), 0o600); err != nil {
		f.t.Fatal(err)
	}
	return path
}

// startAgent runs an agent and its proxy until the test ends, and returns the instance's address.
func (f *auditedFleet) startAgent(workload string, sockets func() []agent.Socket) string {
	address := f.Loopback()
	a := must(agent.New(agent.Config{
		DataDir: filepath.Join(mesh.ShortDir(f.t), "state"), Workload: workload, Servers: []string{f.Servers[0].Addresses().Node},
		TokenFile: f.write(address, f.Token(workload)), Address: address, EgressAddress: address, DrainTimeout: -1,
		Envoy:   agent.Envoy{Path: must(envoy.Find()), Concurrency: 1},
		Network: func() (agent.Network, error) { return agent.Network{ID: address, Sockets: sockets()}, nil },
	}))
	ended := make(chan error, 1)
	ctx, stop := context.WithCancel(context.Background())
	go func() { ended <- a.Run(ctx) }()
	f.t.Cleanup(func() {
		stop()
		if err := <-ended; err != nil {
			f.t.Error(err)
		}
	})
	f.Until(workload+" serves", func() bool {
		select {
		case <-a.Ready():
			return true
		default:
			return false
		}
	})
	return address
}

// login logs in as subject and returns the --config flag that selects the new credential.
func (f *auditedFleet) login(provider, subject string) string {
	p := &loginProvider{Server: &httptest.Server{URL: "https://" + provider + ".example"}, key: f.key}
	config := "--config=" + filepath.Join(f.dir, subject+".contexts")
	runZtctl(f.t, app.ExitOK, "login", f.Servers[0].Addresses().Admin, "--pin", identity.PinOf(f.Roots()[0]).String(),
		"--token-file", f.write(subject+".token", p.token(subject, "")), config)
	return config
}

// get sends a request from shop/web to shop/orders, and retries until it succeeds.
func (f *auditedFleet) get(path string) {
	f.Until("GET "+path+" passes", func() bool {
		c, err := net.Dial("tcp", net.JoinHostPort(f.egress, fmt.Sprint(spec.EgressPort)))
		if err != nil {
			return false
		}
		defer c.Close()
		answer, err := mesh.Exchange(c, mesh.Request("GET", "orders.shop.mesh", path))
		return err == nil && answer.Status == 200
	})
}

// await repeats the audit until the report contains exactly the findings in want, and the reasons for its
// skipped checks start with the prefixes in gaps. It polls because agents connect and records arrive
// asynchronously.
func (f *auditedFleet) await(args, want []string, gaps ...string) (r findings.Report) {
	f.t.Helper()
	poll.Wait(f.t, mesh.Patience, "the findings of the audit", poll.Paced(func() error {
		r = readReport(f.t, runZtctl(f.t, app.ExitOK, append([]string{"audit", "-o", "json"}, args...)...))
		diff := cmp.Diff(want, findingNames(r))
		if diff == "" && slices.EqualFunc(r.NotChecked, gaps, func(g findings.Gap, text string) bool { return strings.HasPrefix(g.Reason, text) }) {
			return nil
		}
		return fmt.Errorf("findings (-want +got):\n%s\nnot checked: %q\nwant %q", diff, r.NotChecked, gaps)
	}))
	return r
}

// TestAuditFleet audits a correctly configured mesh, and then a mesh that violates each rule once.
func TestAuditFleet(t *testing.T) {
	f := newAuditedFleet(t)
	first := "--config=" + f.Contexts(f.Servers...)
	f.Submit(f.document("providers.yaml") + "---\n" + f.document("mesh.yaml"))
	pipeline, vera := f.login("ci", "deploy"), f.login("corp", "vera")
	// The only findings are the first admin's manual applies during setup.
	setup := []string{"manual-apply Admin admin", "manual-apply Admin admin"}
	baseline := filepath.Join(f.dir, "accepted.txt")
	f.await([]string{vera}, setup)
	runZtctl(t, app.ExitOK, "audit", vera, "--write-baseline", baseline)
	runZtctl(t, app.ExitOK, "audit", vera, "--baseline", baseline, "--fail-on", "low")

	files := f.write("spec.yaml", f.document("clean.yaml"), f.document("providers.yaml"), f.document("faults.yaml"))
	runZtctl(t, app.ExitOK, "apply", "-f", files, pipeline)
	runZtctl(t, app.ExitOK, "credential", "set", "legacy/spare", "--from-file", f.write("key.txt", "sk-example"), pipeline)
	f.get("/orders/7")
	f.get("/orders/8")
	address := netip.MustParseAddrPort(f.variables["APP"])
	f.sockets.Store(&[]agent.Socket{{Address: netip.AddrPortFrom(netip.IPv4Unspecified(), address.Port())}, {Address: netip.MustParseAddrPort("[::]:6060")}})
	runZtctl(t, app.ExitOK, "admin", "add", "jenkins", "--role", "admin", first)
	runZtctl(t, app.ExitOK, "admin", "add", "dashboard", "--role", "viewer", first)
	runZtctl(t, app.ExitOK, "token", "create", "--workload", "shop/web", pipeline) // the default TTL of one hour is not a finding
	var token struct{ Info struct{ ID string } }
	if err := json.Unmarshal([]byte(runZtctl(t, app.ExitOK, "token", "create", "--workload", "shop/web", "--ttl", "24h", "-o", "json", pipeline)), &token); err != nil {
		t.Fatal(err)
	}
	anna := f.login("corp", "anna")
	var info struct {
		Server struct{ You struct{ Name string } }
	}
	if err := json.Unmarshal([]byte(runZtctl(t, app.ExitOK, "version", "-o", "json", anna)), &info); err != nil {
		t.Fatal(err)
	}
	byHand := "apiVersion: " + spec.APIVersion + "\nkind: Workload\nmetadata: {namespace: legacy, name: by-hand}\nspec: {}\n"
	runZtctl(t, app.ExitOK, "apply", "--merge", "-f", f.write("by-hand.yaml", byHand), anna)
	runZtctl(t, app.ExitOK, "logout", anna) // afterward, only the audit log identifies the login's owner
	runZtctl(t, app.ExitOK, "status", first)

	want := []string{
		"plaintext Exception legacy/plain", "plaintext-egress Exception legacy/plain-partner", "plaintext-jwks Exception mesh/plain-keys",
		"any-caller Grant legacy/anybody", "wildcard-target Grant mesh/scraper", "wildcard-caller Grant legacy/neighbours",
		"whole-service Grant shop/web-reads-all", "l4-grant Grant legacy/anything", "http-as-tcp Workload legacy/raw",
		"unaccepted-external Grant legacy/offered", "plaintext-tracing Mesh mesh/mesh",
		"unverified-encryption Service legacy/archive", "temporary-access Grant legacy/anybody",
		"proxy-bypass Workload shop/orders", "unserved-port Workload shop/orders", "no-user Grant legacy/front-calls-on",
		"admin-file Admin jenkins", "long-join-token Token " + token.Info.ID, "long-certificate Mesh mesh/mesh", "long-jwt Mesh mesh/mesh",
		"long-login Mesh mesh/mesh", "old-credential Credential legacy/spare", "unused-credential Credential legacy/spare",
		"viewer-file Admin dashboard", "endless-grant Grant legacy/forever",
		"break-glass Admin admin", setup[0], setup[1], "manual-apply Admin " + info.Server.You.Name,
		"old-shadow Grant legacy/trial", "untested-grant Grant legacy/untested",
	}
	const idle = "the recorded requests do not show what callers need from legacy/anything"
	args := []string{vera, "--baseline", baseline, "--max-shadow", "1ns", "-f", files, "--server"}
	r := f.await(args, want, idle)
	checkFindings(t, r, runZtctl(t, app.ExitDenied, append([]string{"audit", "-o", "sarif", "--fail-on", "high"}, args...)...))
	fixes := checkSeeded(t, r)

	// The fix commands that need no editing resolve their findings. The shadow grant is not reported, because
	// it is younger than the default --max-shadow.
	for _, rule := range []string{"admin-file", "long-join-token", "viewer-file"} {
		runZtctl(t, app.ExitOK, strings.Fields(strings.Replace(fixes[rule], vera, pipeline, 1))[1:]...)
	}
	runZtctl(t, app.ExitOK, "apply", "--merge", "-f", f.write("narrower.yaml", runZtctl(t, app.ExitOK, strings.Fields(fixes["whole-service"])[1:]...)), pipeline)
	want = slices.DeleteFunc(want, func(name string) bool {
		return slices.Contains([]string{"admin-file", "long-join-token", "viewer-file", "whole-service", "old-shadow"}, strings.Fields(name)[0])
	})
	f.await([]string{vera}, want, idle)

	// The report lists the hosts that the audit could not check.
	alone := f.Enrol("legacy/job")
	want = slices.DeleteFunc(want, func(name string) bool { return strings.HasSuffix(name, "Workload shop/orders") })
	f.await([]string{f.login("corp", "eddy")}, want, idle, "could not inspect the host of legacy/job "+alone.ID+": the instance has no agent", "2 instances were skipped because editors can see only the hosts in their own namespaces")
}

// checkSeeded checks that each rule has exactly one finding that the baseline does not accept. It returns the
// fix commands by rule.
func checkSeeded(t *testing.T, r findings.Report) map[string]string {
	t.Helper()
	seeded, fixes := map[string][]findings.Finding{}, map[string]string{}
	for _, f := range r.Findings {
		if !f.Accepted {
			seeded[f.Rule], fixes[f.Rule] = append(seeded[f.Rule], f), f.Fix.Command
		}
	}
	for _, rule := range findings.Rules() {
		if rule.ID == "expiring-root" { // needs an old cluster; see TestRootNearEnd
			continue
		}
		if rule.ID == "local-caller" || rule.ID == "direct-connection" { // need interception; see TestCallerAddress and TestDirectConnections in test/system/hosts
			continue
		}
		if rule.ID == "unrestricted-secret" || rule.ID == "shared-proxy-credential" { // need Vault and a forward proxy; see package findings
			continue
		}
		if rule.ID == "no-sidecar" || rule.ID == "open-without-workload" { // need pods; see TestChart and TestOpenWithoutWorkload
			continue
		}
		if slices.Contains([]string{
			"anonymous-grant", "any-user", "unlimited-route", "plain-route", "cors-credentials", "gateway-enforced", "missing-certificate", "trusted-hops",
			"route-without-grant", "grant-without-route", "unchecked-login", "address-cookie", "forgeable-client-address", "open-egress",
		}, rule.ID) { // need a gateway; see gateway-analysis.txtar, and TestEdgeRules in package findings
			continue
		}
		if len(seeded[rule.ID]) != 1 {
			t.Fatalf("%s has %d findings", rule.ID, len(seeded[rule.ID]))
		}
		f := seeded[rule.ID][0]
		if inCluster := strings.HasPrefix(f.Subject, "Admin") || strings.HasPrefix(f.Subject, "Token"); inCluster != (f.Line == 0) {
			t.Errorf("%s is at %s:%d", rule.ID, f.File, f.Line)
		}
	}
	for rule, want := range map[string]string{
		"whole-service": "use only GET /orders/*", "proxy-bypass": "team-orders", "unserved-port": "listens on [::]:6060", "manual-apply": "corp/anna",
	} {
		if got := fmt.Sprint(seeded[rule]); !strings.Contains(got, want) {
			t.Errorf("no %q in %s", want, got)
		}
	}
	return fixes
}
