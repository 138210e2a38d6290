package manifest

import (
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// summarize returns the line and type of each object in a file.
func summarize(file string, maxValues int) (string, error) {
	text, err := Decode([]byte(file))
	if err != nil {
		return "", err
	}
	var out []string
	err = (&Reader{maxValues: maxValues}).Read(text, func(o Object) error {
		if out = append(out, fmt.Sprintf("%d:%s/%s", o.Line, o.APIVersion, o.Kind)); o.IsList {
			out[len(out)-1] += fmt.Sprintf("(%d)", o.Items)
		}
		return nil
	})
	return strings.Join(out, " "), err
}

func TestRead(t *testing.T) {
	for file, want := range map[string]string{
		"":                         "",
		"---\n# a\n...\n---\nnull": "",
		"kind: A\r--- # b\rkind: B\r...\rkind: C":                               "1:/A 3:/B 5:/C",
		"kind: A\u0085---\u0085kind: B":                                         "1:/A 3:/B",
		"\n\nkind: A\u2028---\u2029kind: B\n":                                   "3:/A 5:/B",
		"\ufeffkind: A\r\n\ufeff---\r\nkind: B":                                 "1:/A 3:/B",
		"k\x00i\x00n\x00d\x00:\x00 \x00A\x00":                                   "1:/A",
		"\xfe\xff\x00k\x00i\x00n\x00d\x00:\x00 \x00A":                           "1:/A",
		"kind: A\nx: |\n  ---\n  kind: B\n---x: 1":                              "1:/A",
		"kind: A\n%YAML 1.1\n---\nkind: B":                                      "1:/A 4:/B",
		"kind: &k A\n---\nkind: *k":                                             "1:/A 3:/A",
		"{\"kind\":\"A\"}\ufeff{\"kind\":\"\\/\"}\nnull\n---\n{\"kind\":\"C\"}": "1:/A 1:// 4:/C",
		"{\"kind\":\"A\",\"x\":\"\u2028--- \"}\n{\"kind\":\"B\"}":               "1:/A 2:/B",
		"{kind: List, items: null}\n---\nkind: List":                            "1:/List(0) 3:/List(0)",
		"{kind: AllowList, spec: {}}":                                           "1:/AllowList",

		"apiVersion: v1\nitems:\n- a: [1, 2, 3]\n- a: [1, 2, 3]\nkind: PodList":              "3:v1/Pod 4:v1/Pod 1:v1/PodList(2)",
		"kind: List\nitems:\n  - kind: BList\n    items: [{a: 1},\n {a: 2}, {a: 3}]\n  - {}": "4:/B 5:/B 5:/B 3:/BList(3) 6:/ 1:/List(2)",
		"[{\"kind\": \"A\"},\n {\"kind\": \"B\"}, {\"kind\": \"C\"}, {\"kind\": \"D\"}]":     "1:/A 2:/B 2:/C 2:/D 1:/(4)",
	} {
		for _, maxValues := range []int{MaxValues, 10} {
			got, err := summarize(file, maxValues)
			if diff := cmp.Diff(want, got); diff != "" || err != nil {
				t.Errorf("%q with at most %d values: %v (-want +got):\n%s", file, maxValues, err, diff)
			}
		}
	}
}

func TestReadErrors(t *testing.T) {
	const item = "- {kind: A, x: [1, 2, 3]}\n"
	list := "kind: A\n---\nkind: List\nitems:\n" + strings.Repeat(item, 20)
	bomb := "a0: &a0 [x]\n"
	for i := range 60 {
		bomb += fmt.Sprintf("a%d: &a%d [*a%d, *a%d]\n", i+1, i+1, i, i)
	}
	for _, test := range []struct{ file, want string }{
		{"\xff\x01\x02", "line 1: the file is not valid UTF-8"},
		{"a: 1\n---\n# b\na: 1\nb: c: d", "line 5: mapping values are not allowed"},
		{"a: 1\n---\na: 1\nb: 2\n- c", "line 5: did not find expected key"},
		{"{}\n{}\n{\"a\" 1 \"b\"}\n{}", "line 3: did not find expected"},
		{list + "- a: 1\n  b: c: d\n" + item, "line 26: mapping values are not allowed"},
		{list + "x: y: z", "line 25: mapping values are not allowed"},
		{list + "- [" + strings.Repeat("1, ", 100) + "]x", "line 25: "},
		{list + "- {a: [" + strings.Repeat("1, ", 100) + "]}", "line 25: the object is larger than 16 MiB"},
		{"---\na: " + strings.Repeat("x", MaxBytes), "line 2: the object is larger"},
		{"kind: Pod\nitems:\n" + strings.Repeat(item, 20), "line 1: the object is larger"},
		{"{kind: List, items: [" + strings.Repeat("{}, ", 100), "line 1: did not find expected"},
		{"apiVersion: v1\nitems:\n" + item, "line 1: the object has items, but its kind is not List"},
		{"apiVersion: v1\nitems:\n" + strings.Repeat(item, 20), "line 1: the object has items, but its kind is not List"},
		{"apiVersion: v1\nkind: list\nitems: []", "line 1: the object has items, but its kind is not List"},
		{"kind: List\nitems: {a: b}", "line 2: items is not a list"},
		{"kind: A\nmetadata: {}\nkind: B\nmetadata: {}", "line 3: kind is already set on line 1"},
		{list + "items: []", "line 25: items is already set on line 4"},
		{"&a {<<: *a}", "line 1: the document is too large or too deeply nested"},
	} {
		if _, err := summarize(test.file, 100); !errors.As(err, new(*Error)) || !strings.HasPrefix(err.Error(), test.want) {
			t.Errorf("%.200q: got %v, want %q", test.file, err, test.want)
		}
	}
	for file, want := range map[string]string{
		bomb: "too large or too deeply nested",
		strings.Repeat("[", 300) + strings.Repeat("]", 300):                            "too large or too deeply nested",
		strings.Repeat("[", 1<<20) + strings.Repeat("]", 1<<20):                        "larger than",
		"[" + strings.Repeat("{},", 3e5) + "{}]":                                       "too many objects",
		strings.Repeat("---\nmanagedFields: ["+strings.Repeat("~,", 250_000)+"]\n", 7): "too many objects",
	} {
		if err := new(Reader).Read([]byte(file), func(Object) error { return nil }); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.40q: got %v, want %q", file, err, want)
		}
	}
}

func TestKeepOmitsManagedFields(t *testing.T) {
	var r Reader
	file := "metadata: {name: a, managedFields: [" + strings.Repeat("{},", 1000) + "]}"
	err := r.Read([]byte(file), func(o Object) error {
		err := r.Keep(o, 10_000)
		if Field(o.Node, "metadata", "managedFields") != nil || Field(o.Node, "metadata", "name") == nil {
			t.Error("want the name without the managed fields")
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
}

// TestMemory checks that the reader holds one item of a large list at a time, and does not parse an oversized object.
func TestMemory(t *testing.T) {
	const items, values = 300, 2000 // the nodes of the whole list would need 100 MB
	item := `{"kind": "A", "x": [` + strings.Repeat("1,", values) + "1]}"
	measure := func() (m runtime.MemStats) {
		runtime.GC()
		runtime.ReadMemStats(&m)
		return m
	}
	for name, file := range map[string]string{
		"block": "items:\n" + strings.Repeat("- "+item+"\n", items) + "kind: List",
		"flow":  "{items: [" + strings.Repeat(item+",", items) + "], kind: List}",
		"JSON":  `{"items": [` + strings.Repeat(item+",", items-1) + item + `], "kind": "List"}`,
	} {
		text, before, count := []byte(file), measure(), 0
		err := new(Reader).Read(text, func(Object) error {
			if count++; count%100 == 0 {
				if grown := int64(measure().HeapAlloc - before.HeapAlloc); grown > 10<<20 {
					t.Errorf("%s: the heap has grown by %d bytes at item %d", name, grown, count)
				}
			}
			return nil
		})
		if err != nil || count != items+1 {
			t.Errorf("%s: got %d objects and %v, want %d items and the list", name, count, err, items)
		}
	}
	text, before := []byte("x: ["+strings.Repeat("{},", MaxValues)+"]"), measure()
	err := new(Reader).Read(text, func(Object) error { return nil })
	if allocated := measure().TotalAlloc - before.TotalAlloc; err == nil || allocated > 1<<20 {
		t.Errorf("an oversized object: got %v after allocating %d bytes, want an error before it is parsed", err, allocated)
	}
}
