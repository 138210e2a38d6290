package spec_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/txtar"
	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// parse returns the documents in content, and fails the test if there are problems.
func parse(t testing.TB, content string) []*spec.Document {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(content)}})
	if err := problems.Err(); err != nil {
		t.Fatal(err)
	}
	return docs
}

// checkRoundTrip checks that a document is unchanged after a round trip through YAML and through its
// canonical encoding.
func checkRoundTrip(t *testing.T, d *spec.Document) {
	t.Helper()
	canonical := spec.Canonical(d)
	text := spec.YAML(d)
	again, problems := spec.Parse([]spec.File{{Name: "printed", Content: []byte(text)}})
	if err := problems.Err(); err != nil || len(again) != 1 {
		t.Fatalf("%d documents and %v in\n%s", len(again), err, text)
	}
	if got := spec.Canonical(again[0]); !bytes.Equal(got, canonical) {
		t.Fatalf("the document differs after its YAML was parsed (-want +got):\n%s", cmp.Diff(d.Document, again[0].Document, protocmp.Transform()))
	}
	if got := spec.YAML(again[0]); got != text {
		t.Fatalf("the YAML differs after it was parsed and printed again:\n%s", cmp.Diff(text, got))
	}
	decoded, err := spec.Decode(canonical)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(spec.Canonical(decoded), canonical) || decoded.Key() != d.Key() || spec.YAML(decoded) != text {
		t.Fatalf("the decoded document differs:\n%s", spec.YAML(decoded))
	}
}

func FuzzParse(f *testing.F) {
	for _, path := range goldenPaths(f) {
		ar, err := txtar.ParseFile(path)
		if err != nil {
			f.Fatal(err)
		}
		files, stored := inputs(f, ar)
		for _, file := range append(files, stored...) {
			if len(file.Content) < 8<<10 {
				f.Add(file.Content)
			}
		}
	}
	f.Fuzz(func(t *testing.T, content []byte) {
		before := bytes.Clone(content)
		docs, problems := spec.Parse([]spec.File{{Name: "fuzz", Content: content}})
		if !bytes.Equal(before, content) {
			t.Fatal("Parse changed its input")
		}
		for _, p := range slices.Concat(problems, spec.Check(docs, "shop.example")) {
			if p.File != "fuzz" || p.Line < 1 || p.Column < 0 || p.Message == "" || p.Hint == spec.NoHint || p.Code == "" {
				t.Fatalf("incomplete problem: %+v", p)
			}
			if strings.ContainsAny(p.Error(), "\n\r\x00") {
				t.Fatalf("the problem is not one line: %q", p.Error())
			}
		}
		if len(problems) > 0 {
			return
		}
		for _, d := range docs {
			checkRoundTrip(t, d)
		}
	})
}

func TestGoldenDocumentsRoundTrip(t *testing.T) {
	n := 0
	for _, path := range goldenPaths(t) {
		ar, err := txtar.ParseFile(path)
		if err != nil {
			t.Fatal(err)
		}
		files, _ := inputs(t, ar)
		for _, f := range files {
			docs, problems := spec.Parse([]spec.File{f})
			if len(problems) > 0 {
				continue
			}
			for _, d := range docs {
				checkRoundTrip(t, d)
				n++
			}
		}
	}
	if n < 20 {
		t.Errorf("only %d documents without problems", n)
	}
}

// TestJSONLikeYAML converts the golden YAML files to JSON and expects the same problems at the same paths.
func TestJSONLikeYAML(t *testing.T) {
	// These cases use features that JSON lacks or represents differently: duplicate keys, tags, anchors,
	// escaped characters, and some number and date formats.
	skip := []string{"form-duplicate", "text-alias", "text-tag", "text-yaml", "form-type", "form-unknown", "form-time", "text-escapes"}
	compared := 0
	for _, path := range goldenPaths(t) {
		name := strings.TrimSuffix(filepath.Base(path), ".txtar")
		if slices.Contains(skip, name) {
			continue
		}
		ar, err := txtar.ParseFile(path)
		if err != nil {
			t.Fatal(err)
		}
		files, _ := inputs(t, ar)
		var asJSON []spec.File
		for _, f := range files {
			if strings.HasSuffix(f.Name, ".yaml") {
				f.Content = toJSON(t, f.Content)
				compared++
			}
			asJSON = append(asJSON, f)
		}
		if diff := cmp.Diff(codesAndPaths(files), codesAndPaths(asJSON)); diff != "" {
			t.Errorf("%s: -yaml +json:\n%s", name, diff)
		}
	}
	if compared < 20 {
		t.Errorf("only %d files compared", compared)
	}
}

// toJSON converts YAML documents to JSON documents.
func toJSON(t *testing.T, content []byte) []byte {
	t.Helper()
	dec := yaml.NewDecoder(bytes.NewReader(content))
	var out bytes.Buffer
	for {
		var v any
		if dec.Decode(&v) != nil {
			return out.Bytes()
		}
		b, err := json.MarshalIndent(v, "", "\t")
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(&out, "---\n%s\n", b)
	}
}

// codesAndPaths returns the file, code and path of each problem, without its position.
func codesAndPaths(files []spec.File) []string {
	docs, problems := spec.Parse(files)
	var out []string
	for _, p := range spec.Join(problems, spec.Check(docs, goldenTrustDomain)) {
		out = append(out, p.File+" "+p.Code+" "+p.Path)
	}
	slices.Sort(out)
	return out
}

// TestBadInputIsCheap checks that Parse and Check allocate little memory for invalid input. It measures
// allocations because, unlike run time, they do not depend on the machine.
func TestBadInputIsCheap(t *testing.T) {
	repeat := func(head, s string, n int, tail string) []byte {
		return []byte(head + strings.Repeat(s, n) + tail)
	}
	const document = 1<<20 - 64
	var keys strings.Builder
	for i := range 12_000 {
		fmt.Fprintf(&keys, "k%d: b\n", i)
	}
	const when = "apiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: a, name: b}\nspec:\n  from: {workloads: [a]}\n  to: {services: [a]}\n  when: {cel: '"
	const provider = "apiVersion: ztmesh.dev/v1alpha1\nkind: IdentityProvider\nmetadata: {namespace: mesh, name: b}\nspec:\n  issuer: https://a.example\n  audiences: [a]\n  jwks: "
	inputs := map[string][]byte{
		"flow list":        repeat("a: [", "b,", 63_000, "]\n"),
		"flow maps":        repeat("a: [", "{a: b},", 15_000, "]\n"),
		"one map":          []byte(keys.String()),
		"one key":          repeat("", "a: b\n", 31_000, ""),
		"comments":         repeat("a: b\n", "# c\n", 31_000, ""),
		"line comments":    repeat("", "- a # c\n", 15_000, ""),
		"JSON list":        repeat("[", "{},", 2<<20, "{}]"),
		"large JSON item":  repeat("[\"", "b", 8<<20, "\"]"),
		"open brackets":    repeat("", "[", document, ""),
		"few brackets":     repeat("", "[", 256, ""),
		"block depth":      repeat("", "- ", 31_000, "x\n"),
		"complex keys":     repeat("", "? ", 31_000, "x\n"),
		"anchors":          repeat("", "- &a b\n", 15_000, ""),
		"aliases":          repeat("a: &a [x]\nb:\n", "- *a\n", 15_000, ""),
		"tags":             repeat("", "- !!x b\n", 10_000, ""),
		"long tag":         repeat("!", "a", document, " b\n"),
		"long scalar":      repeat("a: ", "b", document, "\n"),
		"long key":         repeat("", "b", document, ": a\n"),
		"quoted escapes":   repeat("a: \"", "\\n", document/2, "\"\n"),
		"open quote":       repeat("a: \"", "b", document, ""),
		"single quotes":    repeat("", "'", document, ""),
		"folded":           repeat("a: >\n", " b\n", 31_000, ""),
		"blank lines":      repeat("", "\n", 32<<20, ""),
		"empty documents":  repeat("", "---\n", 8<<20, ""),
		"bad documents":    repeat("", "---\na\n", 4<<20, ""),
		"large document":   repeat("a: ", "b", 32<<20, "\n"),
		"too much":         repeat("", "b", 65<<20, ""),
		"NUL":              repeat("", "\x00", 32<<20, ""),
		"UTF-16":           repeat("\xff\xfe", "a\x00", 16<<20, ""),
		"invalid UTF-8":    repeat("", "\xff", 32<<20, ""),
		"surrogates":       repeat("{\"a\":\"", `\ud83d\ude00`, document/12, "\"}"),
		"bad surrogates":   repeat("{\"a\":\"", `\ud83d\n`, document/12, "\"}"),
		"too many tests":   repeat("apiVersion: ztmesh.dev/v1alpha1\nkind: Assertion\nmetadata: {namespace: a, name: b}\nspec:\n  tests:\n", "  - {}\n", 12_000, ""),
		"empty tests":      repeat("apiVersion: ztmesh.dev/v1alpha1\nkind: Assertion\nmetadata: {namespace: a, name: b}\nspec:\n  tests:\n", "  - {}\n", 4096, ""),
		"numbers in lists": repeat("apiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: a, name: b}\nspec:\n  from: {workloads: [", "1,", 60_000, "]}\n  to: {services: [a]}\n"),
		"bad references":   repeat("apiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: a, name: b}\nspec:\n  from: {workloads: [", "A,", 60_000, "]}\n  to: {services: [a]}\n"),
		"bad expression":   repeat(when, "(", 2000, "'}\n"),
		"deep expression":  repeat(when, "[", 2000, "'}\n"),
		"long expression":  repeat(when, "1+", 1000, "1'}\n"),
		"nots":             repeat(when, "-!", 1000, "a'}\n"),
		"ternaries":        repeat(when, "a?b:", 500, "c'}\n"),
		"dots":             repeat(when, "a.", 1000, "b'}\n"),
		"long cel":         repeat(when, "a", document/2, "'}\n"),
		"deep JWKS":        repeat(provider+"{inline: '{\"keys\":", "[", 60_000, "'}\n"),
		"many keys":        repeat(provider+"{inline: '{\"keys\":[", "{},", 20_000, "{}]}'}\n"),
		"many members":     repeat(provider+"{inline: '{", "\"a\":1,", 9_000, "\"b\":1}'}\n"),
		"large RSA":        repeat(provider+"{inline: '{\"keys\":[{\"kty\":\"RSA\",\"e\":\"AQAB\",\"n\":\"", "_", 60_000, "\"}]}'}\n"),
		"PEM without end":  repeat(provider+"{uri: 'https://a.example/k', ca: \"", `-----BEGIN A-----\n`, 3_400, "\"}\n"),
		"empty PEM":        repeat(provider+"{uri: 'https://a.example/k', ca: \"", `-----BEGIN CERTIFICATE-----\n-----END CERTIFICATE-----\n`, 1_200, "\"}\n"),
		"bad windows":      repeat("apiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: a, name: b}\nspec:\n  from: {workloads: [a]}\n  to: {services: [a]}\n  when: {windows: [", "{zone: a},", 6000, "]}\n"),
		"bad paths":        repeat("apiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: a, name: b}\nspec:\n  from: {workloads: [a]}\n  to: {services: [a], paths: [/", "a/", document/2, "]}\n"),
	}
	// Warm up first, because the first calls also compile the schema rules, which must not be measured.
	spec.Parse([]spec.File{{Content: inputs["empty tests"]}, {Content: inputs["bad paths"]}})
	for name, content := range inputs {
		t.Run(name, func(t *testing.T) {
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			docs, problems := spec.Parse([]spec.File{{Name: "bad", Content: content}})
			problems = append(problems, spec.Check(docs, "")...)
			runtime.ReadMemStats(&after)
			if len(problems) == 0 {
				t.Error("no problem was reported")
			}
			if got := (after.TotalAlloc - before.TotalAlloc) >> 20; got > 32 {
				t.Errorf("%d MiB allocated", got)
			}
			t.Logf("%d KiB, %d allocations", (after.TotalAlloc-before.TotalAlloc)>>10, after.Mallocs-before.Mallocs)
			// About 450,000 allocations and the associated work take 100 ms.
			if got := after.Mallocs - before.Mallocs; got > 450_000 {
				t.Errorf("%d allocations", got)
			}
		})
	}
}

// TestPartsInAnyOrder checks that the result of ParseBy does not depend on the order in which batches of
// documents are parsed, or on how many batches are parsed concurrently.
func TestPartsInAnyOrder(t *testing.T) {
	cases := map[string][]spec.File{"many": {{Name: "a.yaml", Content: many(2500)}, {Name: "b.yaml", Content: many(500)}}}
	for _, path := range goldenPaths(t) {
		ar, err := txtar.ParseFile(path)
		if err != nil {
			t.Fatal(err)
		}
		cases[path], _ = inputs(t, ar)
	}
	orders := map[string]func(int, func(int)){
		"backwards": func(n int, do func(int)) {
			for i := n - 1; i >= 0; i-- {
				do(i)
			}
		},
		"concurrently": func(n int, do func(int)) {
			var tasks sync.WaitGroup
			for i := range n {
				tasks.Go(func() { do(i) })
			}
			tasks.Wait()
		},
	}
	for name, files := range cases {
		docs, problems := spec.Parse(files)
		for order, each := range orders {
			again, found := spec.ParseBy(files, each)
			if diff := cmp.Diff(problems, found); diff != "" {
				t.Errorf("%s, %s: problems -want +got:\n%s", name, order, diff)
			}
			if len(docs) != len(again) {
				t.Fatalf("%s, %s: %d documents, want %d", name, order, len(again), len(docs))
			}
			for i, d := range docs {
				if !bytes.Equal(spec.Canonical(d), spec.Canonical(again[i])) {
					t.Fatalf("%s, %s: document %d is %s, want %s", name, order, i, again[i].Key(), d.Key())
				}
				file, line, column := d.At("spec")
				if f, l, c := again[i].At("spec"); f != file || l != line || c != column {
					t.Fatalf("%s, %s: %s is at %s:%d:%d, want %s:%d:%d", name, order, d.Key(), f, l, c, file, line, column)
				}
			}
		}
	}
}

// many returns n workloads. One in a hundred is invalid, and one in a hundred duplicates the name of another
// workload.
func many(n int) []byte {
	var b bytes.Buffer
	for i := range n {
		name, protocol := fmt.Sprint("w", i), "http"
		switch i % 100 {
		case 50:
			protocol = "smoke"
		case 99:
			name = fmt.Sprint("w", i/2)
		}
		fmt.Fprintf(&b, "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: a, name: %s}\n"+
			"spec: {serves: [{name: http, port: 8080, protocol: %s}]}\n", name, protocol)
	}
	return b.Bytes()
}

// TestCarriageReturns checks that a comment ends at a carriage return, and does not hide the document that follows it.
func TestCarriageReturns(t *testing.T) {
	const text = "# web\rapiVersion: ztmesh.dev/v1alpha1\rkind: Workload\rmetadata: {namespace: shop, name: web}\rspec: {}\r"
	if docs, problems := spec.Parse([]spec.File{{Name: "f", Content: []byte(text)}}); len(docs) != 1 || len(problems) > 0 {
		t.Errorf("got %d documents and the problems %v, want one document", len(docs), problems)
	}
}
