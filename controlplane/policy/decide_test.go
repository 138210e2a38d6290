package policy_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
)

const shop = `
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: admin}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: multi}
spec:
  serves:
  - {name: rpc, port: 9000, protocol: grpc}
  - {name: raw, port: 9001, protocol: tcp}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads-orders}
spec:
  from: {workloads: [web]}
  to: {services: [orders], methods: [GET], paths: [/orders/**]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: admin-any}
spec:
  from: {workloads: [admin]}
  to: {services: [orders]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-stock}
spec:
  from: {workloads: [web]}
  to: {services: [multi], ports: [rpc], methods: [s.Stock/Get, s.Stock/List]}
`

// parse returns the documents of a valid spec.
func parse(t testing.TB, text string) []*spec.Document {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text)}})
	problems = append(problems, spec.Check(docs, "shop.example")...)
	if err := problems.Err(); err != nil {
		t.Fatal(err)
	}
	return docs
}

// TestInvalidGrants checks that a grant allows nothing if spec.Check would reject it.
func TestInvalidGrants(t *testing.T) {
	base := shop[:strings.Index(shop, "kind: Grant")]
	base = base[:strings.LastIndex(base, "---")]
	for name, grant := range map[string]string{
		"another namespace":     "from: {workloads: [shop/web]}\n  to: {services: [shop/orders]}",
		"two callers":           "from: {workloads: [web], anyWorkload: true}\n  to: {services: [orders]}",
		"no caller":             "from: {}\n  to: {services: [orders]}",
		"gRPC on http":          "from: {workloads: [web]}\n  to: {services: [orders], methods: [s.Stock/Get]}",
		"none of several ports": "from: {workloads: [web]}\n  to: {services: [multi]}",
		"methods on tcp":        "from: {workloads: [web]}\n  to: {services: [multi], ports: [raw], methods: [GET]}",
		"paths on grpc":         "from: {workloads: [web]}\n  to: {services: [multi], ports: [rpc], paths: [/a]}",
		"http methods on grpc":  "from: {workloads: [web]}\n  to: {services: [multi], ports: [rpc], methods: [POST]}",
		"unknown port":          "from: {workloads: [web]}\n  to: {services: [orders], ports: [nope]}",
	} {
		ns := "shop"
		if name == "another namespace" {
			ns = "bank"
		}
		text := base + "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: " + ns + ", name: g}\nspec:\n  " + grant + "\n"
		docs, _ := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text)}})
		ix := policy.New("shop.example", docs)
		if _, ok := ix.Workload(spec.Ref{Namespace: "shop", Name: "orders"}); !ok || len(docs) != 5 {
			t.Fatalf("%s: read %d documents", name, len(docs))
		}
		for _, request := range []string{"GET orders /a", "GRPC orders s.Stock/Get", "TCP multi:raw", "GRPC multi:rpc s.Stock/Get", "GET multi:rpc /a", "POST multi:rpc /a"} {
			if d, err := policy.Can(ix, "shop", newTest("web", request), noon); err != nil || d.Allowed {
				t.Errorf("%s: %s: %+v, %v", name, request, d, err)
			}
		}
		if to := ix.Destinations(spec.Ref{Namespace: "shop", Name: "web"}); to != nil {
			t.Errorf("%s: web may call %v", name, to)
		}
	}
}

func TestHosts(t *testing.T) {
	ix := policy.New("shop.example", parse(t, `
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: one}
spec:
  serves:
  - {name: raw, port: 1, protocol: tcp}
  - {name: http, port: 8080, protocol: http}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: two}
spec:
  serves:
  - {name: late, port: 9000, protocol: grpc}
  - {name: early, port: 8000, protocol: http2}
`))
	for _, c := range []struct{ workload, port, want string }{
		{"one", "http", "one.shop.mesh"},
		{"one", "raw", "one.shop.mesh"},
		{"two", "early", "early.two.shop.mesh two.shop.mesh"},
		{"two", "late", "late.two.shop.mesh"},
		{"two", "none", ""},
	} {
		w, _ := ix.Workload(spec.Ref{Namespace: "shop", Name: c.workload})
		if got := strings.Join(w.Hosts(c.port), " "); got != c.want {
			t.Errorf("%s:%s has the hosts %s, want %s", c.workload, c.port, got, c.want)
		}
	}
}

// TestDecisions runs every decision script against the evaluator.
func TestDecisions(t *testing.T) {
	paths, err := filepath.Glob("testdata/decisions/*.txtar")
	if err != nil || len(paths) < 45 {
		t.Fatalf("%d scripts, %v", len(paths), err)
	}
	lines := 0
	for _, path := range paths {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".txtar"), func(t *testing.T) {
			archive, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			s, err := script.Parse(path, archive)
			if err != nil {
				t.Fatal(err)
			}
			ix := s.Index()
			for _, l := range s.Lines {
				d := ix.Decide(l.Request)
				if err := l.Check(d); err != nil {
					t.Error(err)
				}
				if !d.Allowed && len(d.Hints) == 0 {
					t.Errorf("decisions:%d: %s: no hint", l.Number, l.Text)
				}
				lines++
			}
		})
	}
	if lines < 550 {
		t.Errorf("%d decisions in all; some scripts were not read", lines)
	}
}
