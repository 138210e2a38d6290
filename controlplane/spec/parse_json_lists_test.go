package spec_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/txtar"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestRESTFormRoundTrip parses every valid golden document in each form in which the REST API returns it.
func TestRESTFormRoundTrip(t *testing.T) {
	kinds := map[string]bool{}
	for _, path := range goldenPaths(t) {
		ar, err := txtar.ParseFile(path)
		if err != nil {
			t.Fatal(err)
		}
		files, _ := inputs(t, ar)
		docs, problems := spec.Parse(files)
		if len(problems) > 0 {
			continue
		}
		for _, d := range docs[:min(len(docs), 30)] {
			if proto.Size(d.Document) > 16<<10 { // with its unset fields, a document near a limit exceeds that limit
				continue
			}
			kinds[d.GetKind()] = true
			stored := &ztv1.StoredDocument{Document: d.Document, Revision: 7}
			for _, m := range []proto.Message{
				d.Document, stored, &ztv1.GetDocumentResponse{Document: stored}, &ztv1.ListDocumentsResponse{Documents: []*ztv1.StoredDocument{stored}},
			} {
				text := protojson.MarshalOptions{EmitUnpopulated: true}.Format(m)
				got, problems := spec.Parse([]spec.File{{Name: "a.json", Content: []byte(text)}})
				if len(problems) > 0 || len(got) != 1 || spec.YAML(got[0]) != spec.YAML(d) {
					t.Fatalf("%s: parsing %s: got %v and %v, want\n%s", path, text, got, problems, spec.YAML(d))
				}
			}
		}
	}
	if len(kinds) != len(spec.Kinds()) {
		t.Errorf("the golden files cover only the kinds %v", kinds)
	}
}

func TestJSONLists(t *testing.T) {
	workload := func(name string) string {
		return `{"apiVersion":"ztmesh.dev/v1alpha1","kind":"Workload","metadata":{"namespace":"a","name":"` + name + `"},"spec":{}}`
	}
	a, b := workload("a"), workload("b")
	const held = `"annotations":{"ztmesh.dev/managed-by":"operator"},"namespace"`
	block := `{"apiVersion":"ztmesh.dev/v1alpha1","kind":"Block","metadata":{` + held + `:"a","name":"x"},"spec":{"workloads":["a"],"reason":"\"]},\\"}}`
	page := func(item, token string) string {
		return `{"documents":[{"document":` + item + `,"revision":"1"}],"nextPageToken":"` + token + `","revision":"1","namespaces":{},"staleness":null}`
	}
	for name, c := range map[string]struct{ text, want string }{
		"an array":           {"[\r\n  " + a + ",\r\n  " + b + "\r\n]\r\n", "a@2:3 b@3:3"},
		"one line":           {"[" + a + "," + b + "]", fmt.Sprintf("a@1:2 b@1:%d", len(a)+3)},
		"an empty array":     {"[]\n", ""},
		"a sequence":         {a + "\n[" + b + "]\n", "a@1:1 b@2:2"},
		"all pages":          {page(a, "t") + "\n" + page(b, ""), "a@1:27 b@2:27"},
		"only a first page":  {page(a, "t"), fmt.Sprintf("a@1:27 ZT1101@1:%d", len(a)+61)},
		"an operator Block":  {"[" + a + ",\n" + block + ",\n" + b + "]", "a@1:2 b@3:1"},
		"that Block alone":   {block, "x@1:1 ZT1206@1:103"},
		"another kind":       {"[" + strings.Replace(a, `"namespace"`, held, 1) + "]", "a@1:2 ZT1206@1:107"},
		"a duplicate":        {"[" + a + ",\n " + a + "]", "a@1:2 ZT1201@2:2"},
		"other values":       {`[1, "a b", null, [{}]]`, "ZT1101@1:2 ZT1101@1:5 ZT1101@1:12 ZT1101@1:18"},
		"a truncated array":  {"[" + a + "," + b, "ZT1010@1:0"},
		"another kind's key": {strings.Replace(a, `"spec"`, `"grant"`, 1), "a@1:1 ZT1105@1:1 ZT1102@1:95"},
		"an empty spec list": {"[" + strings.Replace(a, `"spec":{}`, `"spec":{"serves":[]}`, 1) + "]", "a@1:2 ZT1107@1:113"},
	} {
		docs, problems := spec.Parse([]spec.File{{Name: "a.json", Content: []byte(c.text)}})
		var got []string
		for _, d := range docs {
			_, line, column := d.At("")
			got = append(got, fmt.Sprintf("%s@%d:%d", d.Ref().Name, line, column))
		}
		for _, p := range problems {
			got = append(got, fmt.Sprintf("%s@%d:%d", p.Code, p.Line, p.Column))
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: got %q, want %q\n%v", name, got, c.want, problems)
		}
	}

	// Indentation does not count toward the limit on the number of values.
	parse(t, "{"+strings.Repeat("\n", 70_000)+a[1:])

	// The size limit of a document does not apply to a list.
	large := "[" + a + "," + strings.Repeat(" ", 1<<20) + b + "]"
	if docs := parse(t, large); len(docs) != 2 {
		t.Errorf("a large list has %d documents, want 2", len(docs))
	}
}
