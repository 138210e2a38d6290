package onboard

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	diff "github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

var start = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// deployment returns a manifest. The container parameter holds fields in YAML's flow style.
func deployment(name, account, container string) string {
	return fmt.Sprintf(`---
apiVersion: apps/v1
kind: Deployment
metadata: {name: %[1]s}
spec:
  template:
    metadata: {labels: {app: %[1]s}}
    spec: {serviceAccountName: %[2]q, containers: [{name: main, %[3]s}]}
`, name, account, container)
}

func serviceFor(name, fields string) string {
	return fmt.Sprintf("---\n{apiVersion: v1, kind: Service, metadata: {name: %[1]s}, spec: {selector: {app: %[1]s}, %[2]s}}\n", name, fields)
}

func runningPod(name string, sidecar bool) string {
	init := ""
	if sidecar {
		init = "initContainers: [{name: ztmesh, restartPolicy: Always, ports: [{containerPort: 15020}]}],"
	}
	return fmt.Sprintf("---\n{apiVersion: v1, kind: Pod, metadata: {name: %[1]s-1, ownerReferences: [{kind: Deployment, name: %[1]s}]}, "+
		"spec: {serviceAccountName: %[1]s, %[2]s containers: [{name: main}]}, status: {phase: Running, podIPs: [{ip: 10.244.1.5}]}}\n", name, init)
}

func try(manifests string, opts Options) (*Result, error) {
	o, err := ReadManifests([]spec.File{{Name: "in.yaml", Content: []byte(manifests)}}, "shop")
	if err != nil {
		return nil, err
	}
	opts.Now = cmp.Or(opts.Now, start)
	opts.Until = opts.Now.Add(24 * time.Hour)
	return Kubernetes(o, opts)
}

func run(t *testing.T, manifests string, opts Options) *Result {
	t.Helper()
	r, err := try(manifests, opts)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func parse(t *testing.T, text string) []*spec.Document {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text)}})
	if problems = spec.Join(problems, spec.Check(docs, "")); len(problems) > 0 {
		t.Fatalf("%v\n%s", problems, text)
	}
	return docs
}

// ports describes the Workloads of a result, as in "web 80/http 25/server-first".
func ports(r *Result) (out []string) {
	for _, d := range r.Documents {
		if w := d.GetWorkload(); w != nil {
			line := d.Ref().Name
			for _, p := range w.Serves {
				protocol := p.Protocol
				if p.ServerFirst {
					protocol = serverFirst
				}
				line += fmt.Sprintf(" %d/%s", p.Port, protocol)
			}
			out = append(out, line)
		}
	}
	return out
}

func find(r *Result, key string) *spec.Document {
	if i := slices.IndexFunc(r.Documents, func(d *spec.Document) bool { return d.Key().String() == key }); i >= 0 {
		return r.Documents[i]
	}
	return &spec.Document{}
}

func hasNote(r *Result, text string) bool {
	return slices.ContainsFunc(r.Notes, func(n Note) bool { return strings.Contains(n.String(), text) })
}

func wantNotes(t *testing.T, r *Result, texts ...string) {
	t.Helper()
	for _, text := range texts {
		if !hasNote(r, text) {
			t.Errorf("no note contains %q: %v", text, r.Notes)
		}
	}
}

func equal[T any](t *testing.T, what string, got, want T) {
	t.Helper()
	if d := diff.Diff(want, got); d != "" {
		t.Errorf("%s (-want +got):\n%s", what, d)
	}
}

func TestProtocols(t *testing.T) {
	named := func(name string, number int) string {
		return fmt.Sprintf("ports: [{name: %q, containerPort: %d}]", name, number)
	}
	const httpProbe = ", readinessProbe: {httpGet: {port: 8080}}"
	const grpcIngress = `---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: in, annotations: {nginx.ingress.kubernetes.io/backend-protocol: GRPC}},
 spec: {rules: [{http: {paths: [{backend: {service: {name: app, port: {number: 80}}}}]}}]}}`
	for _, test := range []struct {
		name, container, more, want string
		guess                       bool
	}{
		{"name", named("http-api", 8080), "", "8080/http", false},
		{"gRPC name", named("grpc", 9000), "", "9000/grpc", false},
		{"no name", named("", 8080), "", "8080/tcp", true},
		{"HTTP probe alone", named("api", 8080) + httpProbe, "", "8080/tcp", true},
		{"metrics with a probe", named("metrics", 8080) + httpProbe, "", "8080/http", false},
		{"gRPC name and HTTP probe", named("grpc", 8080) + httpProbe, "", "8080/tcp", true},
		{"HTTP name and gRPC probe", named("http", 8080) + ", livenessProbe: {grpc: {port: 8080}}", "", "8080/tcp", true},
		{"HTTP name and exec gRPC probe", named("http", 8080) + `, livenessProbe: {exec: {command: [/bin/grpc_health_probe, "-addr=:8080"]}}`, "", "8080/tcp", true},
		{"gRPC-Web", named("grpc-web", 8080), "", "8080/tcp", false},
		{"HTTPS probe", named("http", 8080) + ", readinessProbe: {httpGet: {port: http, scheme: HTTPS}}", "", "8080/tcp", true},
		{"TLS port number", named("http", 8443), "", "8443/tcp", true},
		{"TLS flag", named("grpc", 9000) + ", args: [--tls-cert-file=/c]", "", "9000/tcp", true},
		{"TLS volume", named("http", 8080) + ", volumeMounts: [{name: serving, mountPath: /etc/tls}]", "", "8080/tcp", true},
		{"TLS disabled", named("http", 8080) + `, env: [{name: TLS_ENABLED, value: "false"}]`, "", "8080/http", false},
		{"TLS elsewhere", named("http", 8080) + ", args: [--tls-cert-file=/c]" + httpProbe, "", "8080/http", false},
		{"TLS image", named("http", 9200) + ", image: docker.elastic.co/elasticsearch/elasticsearch:8", "", "9200/tcp", true},
		{"database named http", named("http", 5432), "", "5432/tcp", true},
		{"MySQL named http", named("http", 3306), "", "3306/server-first", true},
		{"server-first number", named("client", 4222), "", "4222/server-first", false},
		{"server-first name", named("tcp-smtp", 10025), "", "10025/server-first", false},
		{"server-first image", named("", 13306) + `, image: "registry:5000/library/mariadb:11@sha256:00"`, "", "13306/server-first", true},
		{"exporter", named("mysql-metrics", 9104), "", "9104/tcp", true},
		{"appProtocol wins", named("http", 8080), serviceFor("app", "ports: [{name: http, port: 80, targetPort: http, appProtocol: kubernetes.io/h2c}]"), "8080/http2", false},
		{"unknown appProtocol", named("http", 8080), serviceFor("app", "ports: [{port: 8080, appProtocol: example.com/own}]"), "8080/tcp", false},
		{"port only in the Service", "image: app", serviceFor("app", "clusterIP: None, ports: [{name: http, port: 80, targetPort: 3000}]"), "3000/http", false},
		{"Service on 443", named("http", 8080), serviceFor("app", "ports: [{port: 443, targetPort: 8080}]"), "8080/tcp", true},
		{"two names", named("", 8080), serviceFor("app", "ports: [{name: http, port: 80, targetPort: 8080}, {name: grpc, port: 81, targetPort: 8080}]"), "8080/tcp", true},
		{"Ingress uses gRPC", named("http", 8080), serviceFor("app", "ports: [{port: 80, targetPort: 8080}]") + grpcIngress, "8080/tcp", true},
		{"shared account", named("http", 8080), deployment("other", "app", named("grpc", 8080)), "8080/tcp", true},
		{"shared with an unknown port", named("http", 8080), deployment("other", "app", named("", 8080)), "8080/tcp", true},
		{"shared with a server-first port", named("http", 8080), deployment("other", "app", named("smtp", 8080)), "8080/server-first", true},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := run(t, deployment("app", "app", test.container)+test.more, Options{})
			equal(t, "ports", ports(r), []string{"app " + test.want, "default"})
			equal(t, "listed as a guess", hasNote(r, "guess: shop/app:"), test.guess)
		})
	}
}

func TestKinds(t *testing.T) {
	r := run(t, deployment("web", "", "ports: [{name: http, containerPort: 8080}, {containerPort: 53, protocol: UDP}, {containerPort: 15020}]")+
		serviceFor("web", "type: NodePort, ports: [{port: 80, targetPort: http}]")+serviceFor("gone", "ports: [{port: 80}]")+
		deployment("db", "db", "ports: [{containerPort: 5432}]")+`---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {ports: [{port: 5432}]}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: helm.hook}}
---
{apiVersion: batch/v1, kind: CronJob, metadata: {name: report}, spec: {jobTemplate: {spec: {template: {spec: {serviceAccountName: report, containers: [{name: c}]}}}}}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: node}, spec: {template: {spec: {hostNetwork: true, containers: [{name: c, ports: [{containerPort: 9100}]}]}}}}
---
apiVersion: argoproj.io/v1alpha1
kind: Rollout
metadata: {name: cart}
spec:
  template:
    metadata: {annotations: {prometheus.io/port: 9102}}
    spec:
      serviceAccountName: cart
      securityContext: {runAsUser: 2100}
      initContainers: [{name: once, ports: [{containerPort: 1}]}, {name: always, restartPolicy: Always, ports: [{name: grpc, containerPort: 2}]}]
      containers: [{name: c}]
---
{apiVersion: example.com/v1, kind: Database, metadata: {name: x}, spec: {template: 7}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {policyTypes: [Egress]}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {pod-security.kubernetes.io/enforce: baseline}}}
`, Options{})
	equal(t, "ports", ports(r), []string{"cart 2/grpc 9102/tcp", "db-2 5432/tcp", "default 8080/http", "helm-hook", "report"})
	account, _ := find(r, "Workload shop/helm-hook").ServiceAccount()
	equal(t, "account", account.String(), "main/shop/helm.hook")
	equal(t, "private peers", find(r, "Exception shop/outside-cart-grpc").GetException().GetPeers(), privateRanges)
	if peers := find(r, "Exception shop/outside-default-http").GetException().GetPeers(); !slices.Contains(peers, "0.0.0.0/0") {
		t.Errorf("the NodePort admits only %v", peers)
	}
	wantNotes(t, r, "port 53 of Deployment shop/web is not a TCP port", "warning: Deployment shop/web uses port 15020", "DaemonSet shop/node stays outside",
		"Service shop/gone selects no pod", "custom resources Database", "runs as user 2100", "restrict egress: deny", "baseline Pod Security Standard")
	equal(t, "level of the first note", r.Notes[0].Level, Warning)
	for _, d := range parse(t, r.YAML()) {
		if d.GetWorkload() == nil && (!d.IsTemporary() || !until(d).AsTime().Equal(r.Until) || d.GetGrant() != nil && !d.GetGrant().GetLearn()) {
			t.Errorf("not a temporary document:\n%s", spec.YAML(d))
		}
	}
}

func TestFormats(t *testing.T) {
	const pod = `{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "annotations": {"x": "\ud83d\ude00\/"}}, "spec": {"containers": [{"ports": [{"name": "http", "containerPort": 80}]}]}}`
	plain := deployment("a", "", "ports: [{name: http, containerPort: 80}]")
	for name, text := range map[string]string{
		"BOM and CRLF":      "\ufeff" + strings.ReplaceAll(plain, "\n", "\r\n"),
		"empty documents":   "---\n# Source: chart/a.yaml\n---\n" + plain + "---\n",
		"repeated keys":     strings.Replace(plain, "{app: a}", "{app: b, app: a}", 1),
		"JSON values":       pod + "\n\t" + pod,
		"List":              `{"apiVersion": "v1", "kind": "List", "items": [` + pod + `]}`,
		"PodList":           `{"apiVersion": "v1", "kind": "PodList", "items": [` + strings.Replace(pod, `"apiVersion": "v1", "kind": "Pod", `, "", 1) + `]}`,
		"other YAML":        "replicas: 3\n" + plain,
		"anchor and merges": "{kind: Pod, apiVersion: v1, x: &c {ports: [{name: http, containerPort: 80}]}, spec: {containers: [{<<: *c}]}}",
	} {
		equal(t, name, ports(run(t, text, Options{})), []string{"default 80/http"})
	}
}

func TestBadInput(t *testing.T) {
	web := deployment("web", "web", "image: web")
	for _, test := range []struct {
		manifests string
		opts      Options
		want      string
	}{
		{"", Options{}, "the input contains no pods"},
		{"a: [", Options{}, "in.yaml: line 1"},
		{"\x00", Options{}, "not valid UTF-8"},
		{"kind: Pod\nmetadata: {name: {{ .Values.name }}}", Options{}, "in.yaml:1"},
		{deployment("web", "web", "ports: [{containerPort: http}]"), Options{}, `in.yaml:2: Deployment web: line 8: unexpected str "http"`},
		{deployment("web", "web", "ports: [{containerPort: 70000}]"), Options{}, `unexpected int "70000"`},
		{deployment("web", "a\nb", "image: web"), Options{}, "invalid service account name"},
		{web, Options{Namespaces: []string{"shpo"}}, "no pods in namespace shpo"},
		{web, Options{Namespaces: []string{"kube-system"}}, "cannot join the mesh"},
		{web, Options{Calls: []string{"bank"}}, "namespace bank has no documents"},
		{web, Options{Ports: []PortSetting{{"wbe", 80, "http"}}}, "unknown Workload wbe"},
		{web + "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {name: w}, spec: {serve: []}}", Options{}, "Workload w: ZT"},
	} {
		_, err := try(test.manifests, test.opts)
		var e *Error
		if !errors.As(err, &e) || !strings.Contains(e.Message, test.want) || e.Hint == "" {
			t.Errorf("got %v, want a hint and %q", err, test.want)
		}
	}
}

func TestSecondRun(t *testing.T) {
	web := deployment("web", "web", "ports: [{name: http, containerPort: 8080}]")
	first := run(t, web, Options{})
	applied, later := "---\n"+first.YAML(), start.Add(time.Hour)

	again := run(t, web+applied+runningPod("web", true), Options{Now: later})
	equal(t, "output", again.YAML(), first.YAML())
	equal(t, "differences", again.Added+again.Changed, 0)

	renewed := run(t, web+applied, Options{Now: later, Renew: true})
	equal(t, "renewed until", renewed.Until, later.Add(24*time.Hour))
	equal(t, "renewed documents", []int{renewed.Added, renewed.Changed}, []int{0, 3})

	expired := run(t, web+applied, Options{Now: start.Add(48 * time.Hour)})
	equal(t, "documents after the expiration", len(expired.Documents), 2)
	wantNotes(t, expired, "warning: the temporary documents of these ports have expired: shop/web:http")

	// The Grant for WebSockets would be invalid on a TCP port, and kubectl does not delete it.
	changed := run(t, web+applied, Options{Ports: []PortSetting{{"web", 8080, "tcp"}}})
	equal(t, "documents after a change of protocol", len(parse(t, changed.YAML())), len(first.Documents))
}

const handwritten = `---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: front, labels: {team: a}},
 spec: {attest: {kubernetes: {cluster: east, serviceAccount: web}}, serves: [{name: main, port: 8080, protocol: http, timeout: 5s}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: to-front-main}, spec: {from: {workloads: [front]}, to: {services: [front], ports: [main]}}}
`

func TestExistingWorkload(t *testing.T) {
	web := deployment("web", "web", "ports: [{name: http, containerPort: 8080}, {name: grpc, containerPort: 9090}]")
	r := run(t, web+handwritten+runningPod("web", true), Options{})
	equal(t, "ports", ports(r), []string{"default", "front 8080/http 9090/grpc"})
	front := find(r, "Workload shop/front")
	if front.GetMetadata().GetLabels()["team"] != "a" || front.GetWorkload().Serves[0].Timeout == nil || !strings.Contains(r.YAML(), "cluster: east") {
		t.Errorf("the Workload lost settings:\n%s", r.YAML())
	}
	if strings.Contains(r.YAML(), "front-main") || find(r, "Grant shop/to-front-grpc").Document == nil {
		t.Errorf("want only the new port opened:\n%s", r.YAML())
	}

	reopened := run(t, web+handwritten, Options{Reopen: ReopenAll})
	if find(reopened, "Grant shop/to-front-main").Document != nil || !find(reopened, "Grant shop/to-front-main-2").IsTemporary() {
		t.Errorf("want a second Grant after ReopenAll:\n%s", reopened.YAML())
	}

	// Pods without a sidecar still have to join, so their port gets an Exception, but no wider Grant.
	r = run(t, web+handwritten+runningPod("web", false), Options{})
	if strings.Contains(r.YAML(), "to-front-main") {
		t.Errorf("want no Grant for the existing port:\n%s", r.YAML())
	}
	wantNotes(t, r, "warning: added only Exceptions for these ports")
	if peers := find(r, "Exception shop/outside-front-main").GetException().GetPeers(); !slices.Contains(peers, "10.244.0.0/16") {
		t.Errorf("the peers %v lack the pod network", peers)
	}
}

func TestStoredSpec(t *testing.T) {
	web := deployment("web", "web", "ports: [{name: http, containerPort: 8080}]") + deployment("db", "db", "ports: [{containerPort: 5432}]")
	const segment = "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: Segment, metadata: {namespace: mesh, name: pci}, spec: {namespaces: [shop]}}\n"
	r := run(t, web, Options{Online: true, Stored: parse(t, handwritten+segment)})
	if !r.Direct || find(r, "Grant shop/to-front-main").Document == nil {
		t.Errorf("ztctl apply would delete the stored Grant:\n%s", r.YAML())
	}
	equal(t, "segments", find(r, "Grant shop/to-db-tcp-5432").GetGrant().GetFrom().GetSegments(), []string{"pci"})

	const mesh = "{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, spec: {trustDomain: a.example, kubernetes: [{name: west, owns: [sh*]}]}}"
	r = run(t, web, Options{Online: true, Stored: parse(t, mesh)})
	if r.Direct || hasNote(r, "no cluster owns") || !strings.Contains(r.YAML(), "cluster: west") {
		t.Errorf("the owner was not recognized: %v\n%s", r.Notes, r.YAML())
	}
}

func TestCallsToOtherNamespaces(t *testing.T) {
	callee := func(namespace, peers string) string {
		return fmt.Sprintf(`---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: %[1]s, name: db}, spec: {serves: [{name: pg, port: 5432, protocol: tcp}, {name: admin, port: 1, protocol: tcp}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: %[1]s, name: e},
 spec: {finding: plaintext, subject: "db:pg", peers: [%[2]s], owner: o, reason: r, until: 2031-01-01T00:00:00Z}}
`, namespace, peers)
	}
	manifests := deployment("web", "web", `env: [{name: A, value: "postgres://db.data:5432"}, {name: B, value: db.vault.svc}]`) + runningPod("web", false) +
		callee("data", "10.0.0.0/8") + callee("bank", "10.0.0.0/8") + callee("vault", "192.0.2.0/24")
	grants := func(r *Result) (out []string) {
		for _, d := range r.Documents {
			if g := d.GetGrant(); g != nil {
				out = append(out, fmt.Sprint(d.Ref(), g.From.Namespaces))
			}
		}
		return out
	}
	r := run(t, manifests, Options{})
	equal(t, "grants", grants(r), []string{"data/shop-to-db-pg [shop]"})
	wantNotes(t, r, "can reach bank in the mesh")
	equal(t, "grants with Calls", grants(run(t, manifests, Options{Calls: []string{"bank"}})), []string{"bank/shop-to-db-pg [shop]", "data/shop-to-db-pg [shop]"})

	first := "---\n" + r.YAML()
	renewed := run(t, manifests+first, Options{Renew: true, Now: start.Add(48 * time.Hour)})
	equal(t, "renewed grants", grants(renewed), []string{"data/shop-to-db-pg [shop]"})
	equal(t, "renewed until", renewed.Until, start.Add(72*time.Hour))

	learned := document("Grant data/shop-to-db-pg", "from: {workloads: [shop/web]}, to: {services: [db], ports: [pg]}")
	r = run(t, manifests+learned, Options{Renew: true, Calls: []string{"data"}})
	equal(t, "grants after learning", grants(r), nil)
	wantNotes(t, r, "left namespace data unchanged")
}

// TestCallsWithoutPodAddresses checks that manifests open only the services that they name, and only if a pod could
// have reached them.
func TestCallsWithoutPodAddresses(t *testing.T) {
	manifests := deployment("web", "web", `args: ["cache.data:6379", "--db=db-0.sql.data.svc", "my-payroll.data", "old_payroll.data", "backup.data", "agent.data", "partner.data"]`) +
		document("Service data/sql", "workloads: [db]")
	for name, peers := range map[string]string{
		"cache": "10.0.0.0/8", "db": "0.0.0.0/0", "payroll": "10.0.0.0/8", "backup": "203.0.113.9/32", "agent": "10.1.2.3/32", "partner": "198.51.100.0/24",
	} {
		manifests += document("Workload data/"+name, "serves: [{name: tcp, port: 5000, protocol: tcp}]") +
			document("Exception data/"+name, fmt.Sprintf(`finding: plaintext, subject: "%s:tcp", peers: [%s], owner: o, reason: r, until: 2031-01-01T00:00:00Z`, name, peers))
	}
	const unreachable = "no Grants for data/agent:tcp, data/backup:tcp, data/partner:tcp, because the Exceptions"
	for name, test := range map[string]struct {
		opts          Options
		granted, note string
	}{
		"mentioned services": {Options{}, "cache db", "no Grants for data/payroll:tcp, because the input has no pod addresses"},
		"unreachable ports":  {Options{}, "cache db", unreachable},
		"--calls":            {Options{Calls: []string{"data"}}, "cache db payroll", unreachable},
		"--peers":            {Options{Peers: []string{"198.51.0.0/16"}}, "cache db partner", "no Grants for data/agent:tcp, data/backup:tcp, because"},
	} {
		t.Run(name, func(t *testing.T) {
			r := run(t, manifests, test.opts)
			var granted []string
			for _, d := range r.Documents {
				if d.Ref().Namespace == "data" {
					granted = append(granted, d.GetGrant().GetTo().GetServices()...)
				}
			}
			slices.Sort(granted)
			equal(t, "granted services", strings.Join(granted, " "), test.granted)
			wantNotes(t, r, test.note)
		})
	}
}

// TestCallsToKubernetesServices checks that a Service's selector leads to a Workload of another name.
func TestCallsToKubernetesServices(t *testing.T) {
	manifests := deployment("web", "web", `args: ["redis-master.data:6379"]`)
	for service, account := range map[string]string{"redis-master": "cache", "salaries": "payroll"} {
		manifests += strings.ReplaceAll(deployment(service, account, "image: app")+serviceFor(service, "ports: [{port: 5000}]"),
			"metadata: {name: ", "metadata: {namespace: data, name: ") +
			document("Workload data/"+account, "attest: {kubernetes: {cluster: main}}, serves: [{name: tcp, port: 5000, protocol: tcp}]") +
			document("Exception data/"+account, fmt.Sprintf(`finding: plaintext, subject: "%s:tcp", peers: [10.0.0.0/8], owner: o, reason: r, until: 2031-01-01T00:00:00Z`, account))
	}
	r := run(t, manifests, Options{Namespaces: []string{"shop"}, Cluster: "main"})
	var granted []string
	for _, d := range r.Documents {
		if d.Ref().Namespace == "data" {
			granted = append(granted, d.GetGrant().GetTo().GetServices()...)
		}
	}
	equal(t, "granted services", granted, []string{"cache"})
	wantNotes(t, r, "no Grants for data/payroll:tcp")
}
