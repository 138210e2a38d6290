package manifest

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v3"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
)

// dump describes a value with the lines of its nodes, and counts the nodes.
func dump(b *strings.Builder, n *yaml.Node) (nodes int) {
	if n.ShortTag() == "!!null" { // the position of an empty value depends on the text that follows it
		b.WriteString("null ")
		return 1
	}
	fmt.Fprintf(b, "%d:%s%q(", n.Line, n.ShortTag(), n.Value)
	if n.Alias != nil {
		dump(b, n.Alias)
	}
	for _, child := range n.Content {
		nodes += dump(b, child)
	}
	b.WriteString(")")
	return nodes + 1
}

// compare checks that a Reader finds the same objects as the YAML library finds in the whole stream, unless the Reader
// rejects an object's size. It reports whether it compared the items of a list that the Reader had to split.
func compare(t rapid.TB, text []byte, maxValues int) (split bool) {
	describeTo := func(out *[]string) func(Object) error {
		return func(o Object) error {
			var b strings.Builder
			if fmt.Fprint(&b, o.APIVersion, "/", o.Kind, " ", o.Listed, o.Items, " "); !o.IsList {
				dump(&b, o.Node)
			}
			*out = append(*out, b.String())
			return nil
		}
	}
	var got, want []string
	err := (&Reader{maxValues: maxValues}).Read(text, describeTo(&got))
	roots, invalid := parseYAML(bytes.NewReader(text))
	nodes := 0
	for _, n := range roots {
		if invalid == nil && n.ShortTag() != "!!null" {
			invalid = new(Reader).ReadNode(n, describeTo(&want))
		}
		if invalid == nil {
			nodes += dump(new(strings.Builder), n)
		}
	}
	if bad := new(Error); invalid != nil || errors.As(err, &bad) && bad.TooLarge {
		return false
	}
	if diff := cmp.Diff(want, got); diff != "" || err != nil {
		t.Fatalf("%q with at most %d values: %v (-library +Reader):\n%s", text, maxValues, err, diff)
	}
	values := 0
	for d := range Documents(text) {
		s := d.piece.scanner()
		for s.next().kind != end {
		}
		values, split = values+s.values, split || s.values > maxValues
	}
	if nodes > 3*values+len(roots) {
		t.Fatalf("%q has %d nodes, but the scanner counts only %d values", text, nodes, values)
	}
	return split
}

// awkwardValues look like structure to a scanner that ends a scalar or a comment in the wrong place. A line break is
// followed by the indentation of the value's mapping.
var awkwardValues = []string{
	"a", "", "it's", `a "b`, "a#b", "a # it's [", "a[0", "a, b]", "http://a:80/", "-1", "é: ", "&x {a: 1}", "&y b", "*x", "*y", "!!str 1",
	`"a\" #"`, `"\\"`, "'a'' ]'", "'\\'", "\"a\n- b: [\"", "'a\nitems:\n'", "\"a\\\n  b\"", "a\n  \"b", "a\n  - [b", "a\n\n  'b\n  # '",
	"|\n  \"a\n  ---\n  - b", "|+\n  a\n\n", ">-\n\n   'a\n    [\n  # '", "|2 # '\n    \"\n  [", "|", "|\n \n  # \"",
	"[a, 'b]', \"c,\"]", "[a\n  b, # ]\n  {c: d}]", "{a: b, c}", "{\"a\":\"]\"}", "[a: b, ? c]", "[a,\nb]", "[it's]",
	"\n- a\n- - b", "\n  items:\n  - a", "\n  ? a\n  : b", "\n  &y a: |\n   \"\n  b: c", "a\u2028  b", "a # b\u0085",
}

func genObject(t *rapid.T, indent string, depth int) string {
	var fields []string
	for i := range rapid.IntRange(1, 3).Draw(t, "fields") {
		value := rapid.SampledFrom(awkwardValues).Draw(t, "value")
		fields = append(fields, fmt.Sprintf("k%d: %s", i, strings.ReplaceAll(value, "\n", "\n"+indent)))
	}
	if depth > 0 && rapid.IntRange(0, 2).Draw(t, "list") < depth {
		inner := indent + rapid.SampledFrom([]string{"", "  ", " "}).Draw(t, "indent")
		items, count := rapid.SampledFrom([]string{"items:", `"items" : # a`}).Draw(t, "key"), rapid.IntRange(0, 8).Draw(t, "items")
		if rapid.IntRange(0, 3).Draw(t, "style") == 0 {
			items += "\n" + indent + " " + genFlowItems(t, count, depth)
			count = 0
		}
		for range count {
			dash := rapid.SampledFrom([]string{"- ", "-\n" + inner + "  ", "# '\n" + inner + "- ", "- &x\n" + inner + "  "}).Draw(t, "dash")
			items += "\n" + inner + dash + genObject(t, inner+"  ", depth-1)
		}
		fields = rapid.Permutation([]string{fields[0], items, "kind: PodList"}).Draw(t, "order")
	}
	return strings.Join(fields, "\n"+indent)
}

func genFlowItems(t *rapid.T, count, depth int) string {
	text := "["
	for i := range count {
		item := rapid.SampledFrom([]string{"{}", "{a: it's}", `{"a": "],\""}`, "{a: [1, 2], b: '}'}", "&x {a: b\n c}", "*x", "a: b", "list"}).Draw(t, "item")
		if item == "list" && depth > 1 {
			item = "{a: {items: [1]}, items: " + genFlowItems(t, count, depth-1) + ", kind: List}"
		}
		if text += item; i < count-1 || rapid.Bool().Draw(t, "comma") {
			text += rapid.SampledFrom([]string{",", ",\n", " # ],\n,", ", # \"\n  "}).Draw(t, "separator")
		}
	}
	return text + "]"
}

func TestAgreesWithLibrary(t *testing.T) {
	splits := 0
	rapidtest.CheckUntil(t, func() bool { return splits >= 100 }, func(t *rapid.T) {
		text := "[&x {}, &y y]\n"
		for range rapid.IntRange(1, 2).Draw(t, "documents") {
			text += rapid.SampledFrom([]string{"---\n", "--- # a\n", "...\n---\n", "...\n%YAML 1.1\n---\n", "---\n---\n\n"}).Draw(t, "marker")
			text += genObject(t, "", 2) + "\n"
		}
		if compare(t, []byte(text), rapid.IntRange(20, 50).Draw(t, "maxValues")) {
			splits++
		}
	})
}

func FuzzAgreesWithLibrary(f *testing.F) {
	for _, value := range awkwardValues {
		f.Add("kind: List\nitems:\n- a: 1\n- a: "+strings.ReplaceAll(value, "\n", "\n  ")+"\n- {b: [1, 2]}\n- c: d\n---\na: "+value, uint8(12))
	}
	f.Add(`{"kind": "List", "items": [{"a": 1}, [2, 3], {b: c}, {"d": null}]}`, uint8(8))
	f.Add("&x a\n---\nitems: [{}, {}, {}, {}, {}, {b: *x}]\nc: &x d\nkind: List", uint8(9))
	f.Add("&x a\n---\nitems: [{}, {}, {}, {}, {}, {b: &x c}]\napiVersion: *x\nkind: List", uint8(9))
	f.Fuzz(func(t *testing.T, file string, maxValues uint8) {
		// In JSON, the other line breaks are ordinary characters. The library skips the character after some byte order marks.
		text, err := Decode([]byte(file))
		if err == nil && !bytes.Contains(text, []byte("\ufeff")) && !(bytes.ContainsAny(text, strings.Join(otherBreaks, "")) && bytes.Contains(text, []byte(`"`))) {
			compare(t, text, int(maxValues)+1)
		}
	})
}
