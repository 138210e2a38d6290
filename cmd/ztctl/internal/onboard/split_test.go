package onboard

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

var (
	splitting = Options{SplitAccounts: true}
	webAndDB  = deployment("web", "", "ports: [{name: http, containerPort: 8080}]") + deployment("db", "", "ports: [{name: pg, containerPort: 5432}]")
)

const podTemplate = "template: {spec: {containers: [{name: c}]}}"

// accounts describes the new accounts of a result, as in "Deployment shop/web: web".
func accounts(r *Result) (out []string) {
	for _, a := range r.Accounts {
		out = append(out, a.Controller+": "+a.Name)
	}
	return out
}

func file(t *testing.T, r *Result, name string) string {
	t.Helper()
	i := slices.IndexFunc(r.Files, func(f spec.File) bool { return f.Name == name })
	if i < 0 {
		t.Fatalf("the result has no file %s; notes: %v", name, r.Notes)
	}
	return "---\n" + string(r.Files[i].Content)
}

func equalYAML(t *testing.T, what, got, want string) {
	t.Helper()
	var a, b any
	if yaml.Unmarshal([]byte(got), &a) != nil || yaml.Unmarshal([]byte(want), &b) != nil {
		t.Fatalf("%s: invalid YAML in:\n%s\n%s", what, got, want)
	}
	equal(t, what, a, b)
}

func bindingOf(kind, metadata, subject string) string {
	return object(rbacVersion, kind, metadata, "roleRef: {kind: ClusterRole, name: view}, subjects: [{kind: User, name: ada}, {"+subject+"}]")
}

func TestSplitKinds(t *testing.T) {
	r := run(t, webAndDB+
		object("apps/v1", "StatefulSet", "name: db", "spec: {updateStrategy: {type: OnDelete}, "+podTemplate+"}")+
		object("batch/v1", "CronJob", "name: a.report", "spec: {jobTemplate: {spec: {"+podTemplate+"}}}")+
		object("batch/v1", "Job", "name: seed", "spec: {"+podTemplate+"}")+
		object("batch/v1", "Job", "generateName: once-", "spec: {"+podTemplate+"}")+
		object("batch/v1", "Job", "name: migrate, annotations: {helm.sh/hook: pre-install}", "spec: {"+podTemplate+"}")+
		object("argoproj.io/v1alpha1", "Rollout", "name: cart", "spec: {"+podTemplate+"}")+
		object("apps/v1", "DaemonSet", `name: "$(id)"`, "spec: {"+podTemplate+"}")+
		object("apps/v1", "DaemonSet", "name: node", "spec: {template: {spec: {hostNetwork: true}}}")+
		bindingOf("RoleBinding", "name: dangling", "kind: ServiceAccount, name: cart")+
		deployment("api", "api", "image: a")+deployment("worker", "api", "image: a")+deployment("alone", "own", "image: a"), splitting)
	equal(t, "accounts", accounts(r), []string{
		"Deployment shop/worker: worker", "CronJob shop/a.report: a-report", "Deployment shop/db: db", "Deployment shop/web: web",
		"Job shop/seed: seed", "Rollout shop/cart: cart-rollout", "StatefulSet shop/db: db-statefulset",
	})
	equal(t, "ports", ports(r), []string{"a-report", "api", "cart-rollout", "db 5432/tcp", "db-statefulset", "default", "own", "seed", "web 8080/http", "worker"})
	equalYAML(t, "patch", file(t, r, "patches/shop.a-report.yaml"),
		object("batch/v1", "CronJob", "namespace: shop, name: a.report", "spec: {jobTemplate: {spec: {template: {spec: {serviceAccountName: a-report}}}}}"))
	wantNotes(t, r, "Job shop/seed is immutable", "because it is a hook", "Job shop/once- keeps", "StatefulSet shop/db does not replace", "lacks the service account shop/api")
}

func TestSplitKeepsAccountSettings(t *testing.T) {
	const settings = "automountServiceAccountToken: false, imagePullSecrets: [{name: registry}]"
	const role = "eks.amazonaws.com/role-arn: shop-role"
	manifests := webAndDB +
		object("v1", "ServiceAccount", `name: default, labels: {azure.workload.identity/use: "true", app.kubernetes.io/instance: x}, annotations: {meta.helm.sh/release-name: x, `+role+"}",
			settings+", secrets: [{name: git}, {name: ci}]") +
		object("v1", "Secret", "name: ci, annotations: {kubernetes.io/service-account.name: default}", "stringData: {token: hunter2}") +
		object("secrets.hashicorp.com/v1beta1", "VaultAuth", "name: auth", "spec: {kubernetes: {serviceAccount: default}}") +
		bindingOf("RoleBinding", "name: own", "kind: ServiceAccount, name: default") +
		bindingOf("RoleBinding", "name: own-db", "kind: Group, name: system:serviceaccounts") +
		bindingOf("RoleBinding", "name: far, namespace: bank", "kind: ServiceAccount, name: default, namespace: shop") +
		bindingOf("RoleBinding", "name: unrelated, namespace: bank", "kind: ServiceAccount, name: default") +
		bindingOf("ClusterRoleBinding", "name: user", "kind: User, name: system:serviceaccount:shop:default")
	r := run(t, manifests, splitting)
	written := file(t, r, accountsFile)
	equalYAML(t, "first account", written, object("v1", "ServiceAccount",
		`namespace: shop, name: db, labels: {azure.workload.identity/use: "true"}, annotations: {ztmesh-split-for: "Deployment shop/db, from default", `+role+"}",
		settings+", secrets: [{name: git}]"))
	wantNotes(t, r, "add system:serviceaccount:shop:db", "still authenticate as shop/default: ci", "VaultAuth auth names", "the cluster was not read")
	equal(t, "the result contains a secret", strings.Contains(fmt.Sprintf("%s %s", r.Files, r.Notes), "hunter2"), false)

	bindings := func(r *Result) (out []string) {
		o, err := ReadManifests([]spec.File{{Content: []byte(file(t, r, accountsFile))}}, "")
		if err != nil {
			t.Fatal(err)
		}
		for _, b := range o.bindings {
			if b.binds("shop", "db") && len(b.Subjects) == 1 && b.RoleRef["name"] == "view" {
				out = append(out, b.String())
			}
		}
		return sortedSet(out)
	}
	want := []string{"ClusterRoleBinding user-shop-db", "RoleBinding bank/far-shop-db", "RoleBinding shop/own-db-2"}
	equal(t, "bindings", bindings(r), want)
	equal(t, "live bindings", bindings(runLive(t, clusterOf(t, manifests, nil), splitting)), want)
	limited := runLive(t, clusterOf(t, manifests, func(r Request) bool { return r.Namespace == "" }), splitting)
	equal(t, "bindings of a namespace's admin", bindings(limited), want[2:])
	wantNotes(t, limited, "warning: cannot list ClusterRoleBindings", "warning: cannot list the RoleBindings of other namespaces")

	for name, applied := range map[string]string{"accounts": written, "documents": "---\n" + r.YAML(), "both": written + "---\n" + r.YAML()} {
		equal(t, "files after applying "+name, run(t, manifests+applied, splitting).Files, r.Files)
	}
	switched := deployment("db", "db", "image: a") + written
	equal(t, "after half of the switch", accounts(run(t, switched+deployment("web", "", "image: a"), splitting)), []string{"Deployment shop/web: web"})
	equal(t, "files after the switch", run(t, switched+deployment("web", "web", "image: a"), splitting).Files, nil)
}

func TestSplitLiveOwners(t *testing.T) {
	owned := func(name, kind, owner string) string {
		return fmt.Sprintf("name: %s, ownerReferences: [{kind: %s, name: %s}]", name, kind, owner)
	}
	pod := func(metadata string) string {
		return object("v1", "Pod", metadata, "spec: {containers: [{name: c}]}, status: {phase: Running}")
	}
	const template = "spec: {" + podTemplate + "}"
	r := runLive(t, clusterOf(t, deployment("web", "", "image: a")+pod(owned("web-1-a", "ReplicaSet", "web-1")+`, labels: {pod-template-hash: "1"}`)+
		object("apps/v1", "ReplicaSet", owned("web-0", "Deployment", "web"), "spec: {template: {spec: {containers: [{ports: [{containerPort: 1}]}]}}}")+
		object("apps/v1", "ReplicaSet", "name: set", template)+pod(owned("set-a", "ReplicaSet", "set"))+
		object("batch/v1", "CronJob", "name: report", "spec: {jobTemplate: {"+template+"}}")+
		object("batch/v1", "Job", owned("report-1", "CronJob", "report"), template)+pod(owned("report-1-a", "Job", "report-1"))+
		object("batch/v1", "Job", "name: seed", template)+pod("name: debug")+pod(owned("pg-1", "Cluster", "pg"))+
		object("apps/v1", "StatefulSet", owned("cache", "Redis", "r"), template), nil), splitting)
	equal(t, "ports", ports(r), []string{"default", "report", "set", "web"})
	wantNotes(t, r, "an existing Job is immutable", "an existing Pod is immutable", "Cluster shop/pg keeps", "its owner, Redis r,")
	equal(t, "a note names the CronJob's Job", hasNote(r, "report-1"), false)
}

func TestSplitJobDoesNotKeepItsAccount(t *testing.T) {
	const template = "template: {spec: {serviceAccountName: report, containers: [{name: c}]}}"
	for kind, want := range map[string]int{"Deployment": 1, "Job": 2, "ScaledJob": 2} {
		r := run(t, object("apps/v1", kind, "name: report", "spec: {"+template+"}")+object("apps/v1", "Deployment", "name: web", "spec: {"+template+"}"), splitting)
		equal(t, "new accounts beside a "+kind, len(r.Accounts), want)
	}
}

func TestSplitAlignsProtocols(t *testing.T) {
	canary := strings.Replace(deployment("canary", "", "ports: [{containerPort: 8080}]"), "app: canary", "app: web", 1)
	equal(t, "ports", ports(run(t, webAndDB+canary+serviceFor("web", "ports: [{port: 8080}]"), splitting)), []string{"canary 8080/tcp", "db 5432/tcp", "default", "web 8080/tcp"})
}

var sharedPolicy = document("Workload shop/default", `attest: {kubernetes: {cluster: main}}, intercept: all, otherDestinations: refuse,
  serves: [{name: web, port: 8080, protocol: tcp}, {name: pg, port: 5432, protocol: tcp}, {name: undeclared, port: 9, protocol: tcp}]`) +
	document("Grant shop/to-default-pg", "from: {workloads: [default]}, to: {services: [default], ports: [pg]}")

func TestSplitInheritsPolicy(t *testing.T) {
	stored := sharedPolicy + document("Workload bank/api", "attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 80, protocol: http}]") +
		document("Grant bank/pay", "from: {workloads: [shop/default]}, to: {services: [api], methods: [POST]}") +
		document("Grant shop/audit", "from: {workloads: [bank/api]}, to: {services: [default], ports: [web]}, until: 2030-06-01T00:00:00Z") +
		document("Grant shop/expired", "from: {anyWorkload: true}, to: {services: [default], ports: [pg]}, until: 2029-01-01T00:00:00Z") +
		document("Service shop/mail", "external: {hosts: [mail.example], port: 443}") +
		document("Grant shop/mail", "from: {workloads: [default]}, to: {services: [mail]}") +
		document("Exception shop/ingress", `finding: plaintext, subject: "default:web", peers: [10.1.0.0/16], owner: o, reason: called from outside the mesh by nginx, until: 2031-01-01T00:00:00Z`)
	opts := Options{SplitAccounts: true, Online: true, Stored: parse(t, stored)}
	r := run(t, webAndDB, opts)
	var added []string
	for _, d := range parse(t, r.YAML()) {
		if slices.ContainsFunc(opts.Stored, func(old *spec.Document) bool { return old.Key() == d.Key() }) {
			continue
		}
		if g := d.GetGrant(); g != nil {
			added = append(added, fmt.Sprint(d.Ref(), g.From.Workloads, g.To.Services, g.To.Ports, g.To.Methods, d.IsTemporary()))
		} else if e := d.GetException(); e != nil {
			added = append(added, fmt.Sprint(e.Subject, e.Peers, d.IsTemporary()))
		}
	}
	equal(t, "added policy", added, []string{
		"bank/pay-split [shop/db shop/web] [api] [] [POST] false",
		"shop/audit-web [bank/api] [web] [web] [] false",
		"shop/mail-split [db web] [mail] [] [] false",
		"shop/to-db-pg [db default web] [db] [pg] [] true",
		"shop/to-default-pg-split [db web] [default] [pg] [] true",
		"web:web[10.1.0.0/16] true",
	})
	equal(t, "ports", ports(r), []string{"api 80/http", "db 5432/tcp 9/tcp", "default 8080/tcp 5432/tcp 9/tcp", "web 8080/tcp 9/tcp"})
	equal(t, "otherDestinations", find(r, "Workload shop/db").GetWorkload().GetOtherDestinations(), "refuse")
	equal(t, "added and changed", []int{r.Added, r.Changed}, []int{8, 0})
	wantNotes(t, r, "--port web:8080=http", "copies Grant bank/pay in another namespace")

	again := run(t, webAndDB, Options{SplitAccounts: true, Online: true, Stored: parse(t, r.YAML())})
	equal(t, "differences of a second run", again.Added+again.Changed, 0)

	opts.Stored = parse(t, stored+document("Mesh mesh/mesh", "trustDomain: a.example, kubernetes: [{name: main, owns: [shop]}]"))
	wantNotes(t, run(t, webAndDB, opts), "Grant bank/pay has another owner")
	opts.Ports = []PortSetting{{"web", 8080, "http"}}
	if _, err := try(webAndDB, opts); err == nil || !strings.Contains(err.Error(), "must stay tcp") {
		t.Errorf("changing a protocol during the switch: got %v, want an error", err)
	}
}

func TestSplitPolicyObstacles(t *testing.T) {
	onlyDB := []string{"Deployment shop/db: db"}
	for note, test := range map[string]struct {
		documents string
		want      []string
	}{
		"escape Block shop/b":     {document("Block shop/b", "workloads: [default], reason: r"), nil},
		"leave Segment mesh/s":    {document("Segment mesh/s", "workloads: [shop/default]"), nil},
		"calls of Service shop/s": {document("Service shop/s", "workloads: [default]"), nil},
		"calls of Grant shop/vm":  {document("Workload shop/vm", "") + document("Grant shop/vm", "from: {workloads: [vm]}, to: {services: [default], ports: [web]}"), onlyDB},
	} {
		manifests := webAndDB + sharedPolicy + test.documents
		for _, r := range []*Result{run(t, manifests, splitting), runLive(t, clusterOf(t, manifests, nil), splitting)} {
			equal(t, note, accounts(r), test.want)
			wantNotes(t, r, note)
		}
	}
}

func TestSplitCallersByName(t *testing.T) {
	caller := func(host string) string {
		return object("v1", "Pod", "name: c, namespace: search", "spec: {containers: [{args: ["+host+"]}]}")
	}
	grant := func(from string) string {
		return document("Grant shop/g", "from: {"+from+"}, to: {services: [default], ports: [web]}")
	}
	for _, test := range []struct {
		input, note string
		noted       bool
		moves       int
	}{
		{caller("default.shop.mesh"), "namespace search uses the name", true, 0},
		{caller("not-default.shop.mesh"), "uses the name", false, 2},
		{object("v1", "Service", "name: default", "spec: {ports: [{port: 8080}]}"), "no selector and sends", true, 0},
		{grant("namespaces: [search]"), "were not read: search", true, 2},
		{grant("namespaces: [search]") + caller("web.shop"), "were not read", false, 2},
		{grant("anyWorkload: true"), "may admit callers", true, 2},
	} {
		r := run(t, webAndDB+sharedPolicy+test.input, splitting)
		equal(t, test.input, []any{len(r.Accounts), hasNote(r, test.note)}, []any{test.moves, test.noted})
	}
}

func TestSplitKeepsLimitedExceptions(t *testing.T) {
	r := run(t, webAndDB+sharedPolicy+document("Exception shop/trial",
		`finding: plaintext, subject: "default:web", peers: [10.1.0.0/16], owner: o, reason: trial, until: 2030-06-01T00:00:00Z`), splitting)
	d := find(r, "Exception shop/trial-web")
	e := d.GetException()
	equal(t, "copy", []any{d.IsTemporary(), e.Reason, e.Until.AsTime().Format("2006-01")}, []any{false, "trial", "2030-06"})
}
