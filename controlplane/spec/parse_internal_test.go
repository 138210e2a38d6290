package spec

import (
	"reflect"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
)

// TestParseCache checks that cached documents and their problems have the positions of the file that is being parsed.
func TestParseCache(t *testing.T) {
	workload := func(name, body string) string {
		return "---\napiVersion: " + APIVersion + "\nkind: Workload\nmetadata: {namespace: shop, name: " + name + "}\nspec: " + body + "\n"
	}
	web, invalid := workload("web", "{}"), workload("db", "{unknown: 1}")
	var cache ParseCache
	var messages []proto.Message
	for _, f := range []File{
		{Name: "a", Content: []byte(invalid + workload("orders", "{}") + web)},
		{Name: "b", Content: []byte("\n\n" + workload("orders", "{accessLog: errors}") + invalid + web + web)},
	} {
		want, wantProblems := Parse([]File{f})
		got, problems := cache.ParseBy([]File{f}, func(n int, do func(int)) {
			for i := range n {
				do(i)
			}
		})
		if !reflect.DeepEqual(problems, wantProblems) || !slices.EqualFunc(got, want, func(a, b *Document) bool {
			return proto.Equal(a.Document, b.Document) && a.file == b.file && slices.Equal(a.positions, b.positions)
		}) {
			t.Fatalf("file %s:\n got %v, %v\nwant %v, %v", f.Name, got, problems, want, wantProblems)
		}
		messages = append(messages, got[2].Document)
	}
	if messages[0] != messages[1] {
		t.Error("the unchanged document was parsed twice")
	}
}
