package main

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v3"
	"golang.org/x/text/encoding/unicode"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// manifestObjects has an object that matters to each command.
var manifestObjects = []string{
	`apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  namespace: shop
  name: public
  annotations:
    note: |
      a # b "
      ---
      - c
spec:
  gatewayClassName: ztmesh
  listeners: [{name: http, protocol: HTTP, port: 80, hostname: shop.example}]
`, `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 8080, protocol: http}]}
`, `apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: public}
spec: {from: {gateways: [public], anonymous: true}, to: {services: [web], methods: [GET]}}
`, `apiVersion: apps/v1
kind: Deployment
metadata: {namespace: shop, name: api}
spec: {template: {metadata: {labels: {app: api}}, spec: {serviceAccountName: api, containers: [{name: a, ports: [{name: http, containerPort: 80}]}]}}}
`, `apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: api}
spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}
`, `apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {namespace: shop, name: web}
spec: {parentRefs: [{name: public}], rules: [{matches: [{path: {value: /docs}}], backendRefs: [{name: web, port: 8080}]}]}
`,
}

// awkwardFiles returns the same objects in every form that the commands must accept.
func awkwardFiles(objects []string) map[string]string {
	var items, values, typed []string
	for _, text := range objects {
		var o map[string]any
		if err := yaml.Unmarshal([]byte(text), &o); err != nil {
			panic(err)
		}
		items = append(items, "- "+strings.ReplaceAll(strings.TrimSpace(text), "\n", "\n  ")+"\n")
		values = append(values, strings.ReplaceAll(string(must(json.Marshal(o))), "/", `\/`))
		list := map[string]any{"apiVersion": o["apiVersion"], "kind": fmt.Sprint(o["kind"], "List"), "items": []any{o}}
		delete(o, "apiVersion")
		delete(o, "kind")
		typed = append(typed, string(must(yaml.Marshal(list))))
	}
	plain := "# objects\n" + strings.Join(objects, "---\n")
	list := "apiVersion: v1\nitems:\n" + strings.Join(items, "") + "kind: List\n"
	array := strings.Join(values, ",")
	utf16 := func(order unicode.Endianness, bom unicode.BOMPolicy) string {
		return must(unicode.UTF16(order, bom).NewEncoder().String(strings.ReplaceAll(list, "\n", "\r\n")))
	}
	return map[string]string{
		"CRLF":               strings.ReplaceAll(plain, "\n", "\r\n"),
		"CR":                 strings.ReplaceAll(plain, "\n", "\r"),
		"NEL":                strings.ReplaceAll(plain, "\n", "\u0085"),
		"markers":            "--- # first\n" + strings.Join(objects, "...\n---\n--- # next\n") + "...\n",
		"byte order marks":   "\ufeff" + strings.Join(objects, "\ufeff---\n"),
		"UTF-16 LE":          utf16(unicode.LittleEndian, unicode.UseBOM),
		"UTF-16 BE":          utf16(unicode.BigEndian, unicode.UseBOM),
		"UTF-16 without BOM": utf16(unicode.LittleEndian, unicode.IgnoreBOM),
		"List":               list,
		"nested List":        "apiVersion: v1\nkind: List\nitems:\n  - " + strings.ReplaceAll(list, "\n", "\n    "),
		"typed lists":        strings.Join(typed, "---\n"),
		"flow List":          "{apiVersion: v1, kind: List, items: [\n" + strings.ReplaceAll(strings.Join(values, ",\n"), `\/`, "/") + ",\n]}",
		"JSON List":          `{"apiVersion":"v1","items":[` + array + `],"kind":"List"}`,
		"JSON lines":         strings.Join(values, "\n"),
		"concatenated JSON":  strings.Join(values, "\ufeff"),
		"JSON with markers":  strings.Join(values, "\n---\n"),
	}
}

// manifestCommands read the file or directory that follows their arguments.
var manifestCommands = []string{"validate -f", "plan --base EMPTY -f", "import networkpolicy -f", "onboard --offline -n shop -f"}

// runOnManifest runs a command on a file, on its directory, or on standard input.
func runOnManifest(t *testing.T, command, content string, source int) (code int, stdout, stderr string) {
	dir := t.TempDir()
	path := filepath.Join(dir, "stdin.yaml")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	args := append(strings.Fields(strings.ReplaceAll(command, "EMPTY", t.TempDir())), []string{path, dir, "-"}[source%3], "--config", filepath.Join(dir, "none"))
	var out, errs strings.Builder
	a := program{&app.App{In: strings.NewReader(content), Out: &out, Err: &errs, Now: func() time.Time { return time.Unix(1.8e9, 0) }}}
	code = a.main(t.Context(), args, nil)
	name := strings.NewReplacer(path, "stdin", "stdin.yaml", "stdin")
	return code, name.Replace(out.String()), name.Replace(errs.String())
}

// TestManifestForms checks that every command that reads manifests gives the same result for each form of a file.
func TestManifestForms(t *testing.T) {
	for _, command := range manifestCommands {
		result := func(name, content string, source int) string {
			code, stdout, stderr := runOnManifest(t, command, content, source)
			if code != app.ExitOK {
				t.Errorf("ztctl %s, %s: exit code %d\n%s", command, name, code, stderr)
			}
			lines := strings.Split(strings.TrimSpace(stderr), "\n")
			return position.ReplaceAllString(comment.ReplaceAllString(stdout, "")+lines[len(lines)-1], "")
		}
		want := result("plain", strings.Join(manifestObjects, "---\n"), 0)
		for name, content := range awkwardFiles(manifestObjects) {
			for source := range 3 {
				if diff := cmp.Diff(want, result(name, content, source)); diff != "" {
					t.Errorf("ztctl %s, %s (-want +got):\n%s", command, name, diff)
					break
				}
			}
		}
	}
}

var position, comment = regexp.MustCompile(`stdin:\d+(:\d+)?`), regexp.MustCompile(`(?m)^#.*\n`)

// TestManifestErrors checks that every command finds an invalid document in each form of a file, and locates it.
func TestManifestErrors(t *testing.T) {
	invalid := strings.NewReplacer("name: web", "name: bad", "attest", "atest").Replace(manifestObjects[1])
	files := awkwardFiles(append(manifestObjects[:len(manifestObjects):len(manifestObjects)], invalid))
	oversized := files["List"] + "---\napiVersion: v1\nkind: List\nitems:\n- kind: Pod\n  x: [" + strings.Repeat("{},", 500_000) + "]\n"
	for _, command := range manifestCommands {
		for name, content := range files {
			if code, _, stderr := runOnManifest(t, command, content, 0); code != app.ExitError || !strings.Contains(stderr, `unknown field "atest"`) {
				t.Errorf("ztctl %s, %s: exit code %d, want an error for the last document\n%s", command, name, code, stderr)
			}
		}
		for content, want := range map[string]string{
			strings.Join(manifestObjects, "---\n") + "---\n{apiVersion: v1, kind: List, item: [a]}": `stdin:40\b.*(no items|no field items)`,
			files["CR"]: `stdin:(41|44)\b`, files["List"]: `stdin:(36|39)\b`, files["JSON lines"]: `stdin:7\b`, files["JSON List"]: `stdin:1\b`,
			strings.Replace(oversized, "atest", "attest", 1): `stdin:( line )?45\b.*larger than 16 MiB`,
			manifestObjects[5] + manifestObjects[3]:          `stdin:( line )?6\b.*kind is already set on line 2`,
		} {
			if _, _, stderr := runOnManifest(t, command, content, 0); !regexp.MustCompile(want).MatchString(stderr) {
				t.Errorf("ztctl %s, %.40q: got %q, want %s", command, content, stderr, want)
			}
		}
	}
}

// TestListOfDocuments checks that a List of custom resources, as kubectl prints it, is a spec.
func TestListOfDocuments(t *testing.T) {
	exported := strings.Replace(manifestObjects[1], "name: web}", "name: web, uid: a, resourceVersion: '1'}\nstatus: {}", 1)
	list := awkwardFiles([]string{exported})["List"]
	if code, _, stderr := runOnManifest(t, "validate -f", list+"---\n{apiVersion: v1, kind: List, items: []}", 0); code != app.ExitOK || !strings.Contains(stderr, "1 document is valid") {
		t.Errorf("exit code %d, want one valid document\n%s", code, stderr)
	}
	if _, _, stderr := runOnManifest(t, "validate -f", list+"metadata: {continue: a}", 0); !strings.Contains(stderr, "only one page") {
		t.Errorf("got %q, want an error for a partial list", stderr)
	}
}
