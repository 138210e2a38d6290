package repo_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/santhosh-tekuri/jsonschema/v6"
	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
)

func loadSchema(t *testing.T) *jsonschema.Schema {
	t.Helper()
	schema, err := jsonschema.NewCompiler().Compile("cmd/ztctl/schema.json")
	if err != nil {
		t.Fatal(err)
	}
	return schema
}

// schemaErrors validates the YAML documents in text against the schema and returns the errors.
func schemaErrors(t *testing.T, schema *jsonschema.Schema, text []byte) error {
	t.Helper()
	var errs []error
	for decoder := yaml.NewDecoder(bytes.NewReader(text)); ; {
		var doc any
		if err := decoder.Decode(&doc); errors.Is(err, io.EOF) {
			return errors.Join(errs...)
		} else if err != nil {
			t.Fatal(err)
		}
		raw, err := json.Marshal(doc) // converts timestamps to strings, as editors do
		if err != nil {
			t.Fatal(err)
		}
		if doc, err = jsonschema.UnmarshalJSON(bytes.NewReader(raw)); err != nil {
			t.Fatal(err)
		}
		errs = append(errs, schema.Validate(doc))
	}
}

// TestSchemaAcceptsExamples validates every spec in the manual and the demo.
func TestSchemaAcceptsExamples(t *testing.T) {
	schema := loadSchema(t)
	files := append(docsPages(t), "cmd/ztctl/internal/policycmd/starter.yaml")
	for _, pattern := range []string{"docs/examples/*.yaml", "deploy/demo/spec/*.yaml"} {
		found, err := filepath.Glob(pattern)
		if err != nil || len(found) == 0 {
			t.Fatalf("%s: %d files, %v", pattern, len(found), err)
		}
		files = append(files, found...)
	}
	block := regexp.MustCompile("(?s)```yaml\n(.*?)```")
	examples := 0
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		specs := [][][]byte{{nil, text}}
		if filepath.Ext(file) == ".md" {
			specs = block.FindAllSubmatch(text, -1)
		}
		for _, m := range specs {
			examples++
			documents, _, _ := gatewayapi.Extract([]spec.File{{Content: m[1]}}, "")
			if err := schemaErrors(t, schema, documents[0].Content); err != nil {
				t.Errorf("%s: %v", file, err)
			}
		}
	}
	if examples < 30 {
		t.Errorf("only %d examples were found", examples)
	}
}

// TestSchemaRefusesMistakes introduces one mistake at a time into a valid spec. The schema must report the
// mistake at the right location, and ztctl's parser must reject it too.
func TestSchemaRefusesMistakes(t *testing.T) {
	const valid = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders, labels: {}}
spec: {serves: [{name: http, port: 8080, protocol: http, timeout: 1m30.5s, upgrades: [websocket]}]}
---
apiVersion: "ztmesh.dev/v1alpha1"
kind: Grant
metadata: {namespace: shop, name: reads}
spec:
  from: {anyWorkload: true}
  to: {services: [orders], methods: [GET], paths: [/orders/**]}
  when: {headers: {x-tenant: [a]}}
  until: 2099-01-01T00:00:00+01:00
  mode: shadow
  owner: shop
`
	schema := loadSchema(t)
	if _, problems := spec.Parse([]spec.File{{Content: []byte(valid)}}); len(problems) > 0 {
		t.Fatal(problems)
	}
	if err := schemaErrors(t, schema, []byte(valid)); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ old, new, want string }{
		{`"ztmesh.dev/v1alpha1"`, "ztmesh.dev/v1", "/apiVersion"},
		{"kind: Grant", "kind: grant", "/kind"},
		{"kind: Grant\n", "", "missing property 'kind'"},
		{"kind: Grant", "kind: Workload", "additional properties"},
		{"kind: Grant", "kind: Grant\nstatus: {}", "'status' not allowed"},
		{"namespace: shop, name: reads", "name: reads", "missing property 'namespace'"},
		{"name: reads", "name: Reads", "/metadata/name"},
		{"name: reads", "name: " + strings.Repeat("a", 64), "maxLength"},
		{"labels: {}", "labels: {version: 2}", "/metadata/labels/version"},
		{"paths:", "path:", "'path' not allowed"},
		{"anyWorkload", "any_workload", "'any_workload' not allowed"},
		{"anyWorkload: true", `anyWorkload: "true"`, "/spec/from/anyWorkload"},
		{"  from: {anyWorkload: true}\n", "", "missing property 'from'"},
		{"[GET]", "GET", "/spec/to/methods"},
		{"[/orders/**]", "[]", "/spec/to/paths"},
		{"[/orders/**]", "null", "/spec/to/paths"},
		{"{x-tenant: [a]}", "{}", "/spec/when/headers"},
		{"[a]", "a", "/spec/when/headers/x-tenant"},
		{"2099-01-01T00:00:00+01:00", "tomorrow", "/spec/until"},
		{"mode: shadow", "mode: audit", "/spec/mode"},
		{"mode: shadow", `mode: ""`, "/spec/mode"},
		{"owner: shop", `owner: ""`, "/spec/owner"},
		{"8080", "65536", "/spec/serves/0/port"},
		{"8080", `"8080"`, "/spec/serves/0/port"},
		{"protocol: http", "protocol: https", "/spec/serves/0/protocol"},
		{"protocol: http, ", "", "missing property 'protocol'"},
		{"1m30.5s", "90", "/spec/serves/0/timeout"},
		{"1m30.5s", "1d", "/spec/serves/0/timeout"},
		{"[websocket]", "[websocket, h2c]", "maxItems"},
	} {
		text := []byte(strings.Replace(valid, c.old, c.new, 1))
		if err := schemaErrors(t, schema, text); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%q for %q: got %v, want an error with %q", c.new, c.old, err, c.want)
		}
		if _, problems := spec.Parse([]spec.File{{Content: text}}); len(problems) == 0 {
			t.Errorf("%q for %q: the parser accepted the mistake", c.new, c.old)
		}
	}
}
