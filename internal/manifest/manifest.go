// Package manifest reads files of Kubernetes objects for every command that accepts them. It handles encodings, streams
// of YAML documents and JSON values, lists, aliases, size limits and line numbers. The callers interpret the objects.
//
// The YAML library can only parse a whole document, and needs 160 bytes for each value. A scanner therefore measures
// each document first. A document within the limits of one object is parsed whole. A larger one must be a list, and is
// split into items, to which the same rule applies.
package manifest

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

// The limits of one object. The Kubernetes API server accepts 3 MiB of compact JSON, which indentation can multiply.
const (
	MaxBytes  = 16 << 20
	MaxValues = 500_000
	MaxDepth  = 200 // must allow for the schemas of custom resources
)

// These limits apply after aliases are expanded. Their unit is about 32 bytes of memory in a decoded Go struct.
const (
	objectOverhead = 50
	maxObjectSize  = 2_500_000
	maxTotalSize   = 15_000_000 // enough for 64 MiB of pods
)

// extraSize is the additional size of each child of the fields that become Go maps or large structs.
var extraSize = map[string]int{
	"containers": 30, "initContainers": 30, "managedFields": 6, "ownerReferences": 6, "ports": 3,
	"labels": 3, "annotations": 3, "selector": 3, "matchLabels": 3, "data": 3, "roleRef": 3,
}

// An Error describes input that cannot be read.
type Error struct {
	Line     int
	Message  string
	Hint     string // empty for a syntax error, because the likely fix depends on the command
	TooLarge bool
}

func (e *Error) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Message) }

// TooLarge returns the error for an object that exceeds MaxBytes or MaxValues.
func TooLarge(line int) *Error {
	return &Error{
		line, fmt.Sprintf("the object is larger than %d MiB or has more than %d values", MaxBytes>>20, MaxValues),
		"split the object, or leave it out", true,
	}
}

// An Object is a document or an item of a list. It can be any YAML value, and its nodes have the lines of the file.
type Object struct {
	*yaml.Node
	APIVersion, Kind string // the items of a list such as PodList inherit these from the list
	Listed           bool   // the object is an item of a list

	// A list follows its items. Its node may lack them.
	IsList bool
	Items  int
}

// LacksItems reports whether o is a list without the field "items". A misspelling of that field hides the objects in it.
func (o Object) LacksItems() bool {
	return o.IsList && o.Node.Kind == yaml.MappingNode && Field(o.Node, "items") == nil
}

// serverFields lists the fields that Kubernetes adds to an object, by the path of their mapping.
var serverFields = map[string][]string{
	"":                     {"status"},
	"metadata":             {"uid", "resourceVersion", "generation", "creationTimestamp", "managedFields", "finalizers", "ownerReferences"},
	"metadata annotations": {"kubectl.kubernetes.io/last-applied-configuration"},
}

// AsDocument converts an item of a list, as kubectl prints it, to the document that its author wrote. It adds the
// inherited fields, and removes those that Kubernetes has added.
func (o Object) AsDocument() *yaml.Node {
	if !o.Listed || o.Node.Kind != yaml.MappingNode || o.Kind == "" {
		return o.Node
	}
	for path, names := range serverFields {
		removeFields(Field(o.Node, strings.Fields(path)...), names...)
	}
	n := *o.Node
	for _, field := range [][2]string{{"kind", o.Kind}, {"apiVersion", o.APIVersion}} {
		if field[1] != "" && Field(&n, field[0]) == nil {
			n.Content = slices.Insert(slices.Clip(n.Content), 0,
				&yaml.Node{Kind: yaml.ScalarNode, Value: field[0], Line: n.Line}, &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: field[1], Line: n.Line})
		}
	}
	return &n
}

// removeFields removes fields from m, if it is a mapping.
func removeFields(m *yaml.Node, names ...string) {
	if m != nil && m.Kind == yaml.MappingNode {
		pairs := slices.Collect(slices.Chunk(m.Content, 2))
		m.Content = slices.Concat(slices.DeleteFunc(pairs, func(pair []*yaml.Node) bool { return slices.Contains(names, pair[0].Value) })...)
	}
}

// A Reader reads the files of one command, and limits their total size. The zero value is ready to use.
type Reader struct {
	size       int
	anchors    map[string]*yaml.Node // of earlier documents and items in the same file
	anchorSize int
	maxValues  int // replaces MaxValues in tests
}

// Read calls visit for each object in text, which must come from Decode. It stops at the first error, which is an
// *Error unless visit returned it.
func (r *Reader) Read(text []byte, visit func(Object) error) error {
	for d := range Documents(text) {
		if err := r.ReadDocument(d, visit); err != nil {
			return err
		}
	}
	return nil
}

// ReadDocument is like Read for one document.
func (r *Reader) ReadDocument(d Document, visit func(Object) error) error {
	if d.first {
		r.anchors, r.anchorSize = nil, 0
	}
	return r.readPiece(d.piece, Object{}, 0, visit)
}

// ReadNode is like Read for a value that the caller has parsed from another format.
func (r *Reader) ReadNode(n *yaml.Node, visit func(Object) error) error {
	return r.expand(n, Object{}, nil, visit)
}

// Keep counts an object several more times toward the total size. A caller that keeps an object in a form larger than a
// plain Go struct must call it. Keep removes the managed fields, which can double the size of an exported object.
func (r *Reader) Keep(o Object, times int) error {
	removeFields(Field(o.Node, "metadata"), "managedFields")
	return r.count(o, times*sizeOf(o.Node, MaxDepth, maxTotalSize))
}

func (r *Reader) count(o Object, size int) error {
	if r.size += size; r.size > maxTotalSize {
		return &Error{o.Line, "the files have too many objects or values in total", "pass fewer objects at a time, such as those of one namespace", true}
	}
	return nil
}

// readPiece reads a document or an item, whose inherited fields are in o.
func (r *Reader) readPiece(p piece, o Object, depth int, visit func(Object) error) error {
	const maxSplits = 4 // each level of nested lists scans the text again
	var items func(read func(piece) error) error
	if limit := cmp.Or(r.maxValues, MaxValues); !p.fits(limit) {
		whole := p
		if p, items = whole.cutItems(limit); items == nil || depth == maxSplits {
			return TooLarge(whole.line)
		}
	}
	n, err := r.parse(p)
	switch {
	case err != nil:
		return err
	case items == nil && !o.Listed && n.ShortTag() == "!!null":
		return nil
	case items == nil:
		return r.expand(n, o, nil, visit)
	case n.ShortTag() == "!!null": // all that remains of a block sequence
		n = &yaml.Node{Kind: yaml.SequenceNode, Line: p.line}
	}
	return r.expand(n, o, func(item Object) (count int, err error) {
		err = items(func(p piece) error {
			count++
			return r.readPiece(p, item, depth+1, visit)
		})
		return count, err
	}, visit)
}

// expand visits an object, or a list and its items. If the items were cut from the node, readCut reads them.
func (r *Reader) expand(n *yaml.Node, o Object, readCut func(item Object) (int, error), visit func(Object) error) (err error) {
	o.Node = resolve(n)
	size := sizeOf(n, MaxDepth, maxTotalSize)
	if size > maxTotalSize {
		return tooComplex(n)
	}
	o.APIVersion, o.Kind = cmp.Or(text(Field(n, "apiVersion")), o.APIVersion), cmp.Or(text(Field(n, "kind")), o.Kind)
	items, err := o.items()
	switch o.IsList = items != nil; {
	case err != nil:
		return err
	case readCut != nil && (items == nil || len(items.Content) > 0):
		return TooLarge(n.Line)
	case o.IsList:
		item := Object{APIVersion: o.APIVersion, Kind: strings.TrimSuffix(o.Kind, "List"), Listed: true}
		size, o.Items = size-sizeOf(items, MaxDepth, maxTotalSize), len(items.Content)
		for i := 0; i < len(items.Content) && err == nil; i++ {
			err = r.expand(items.Content[i], item, nil, visit)
		}
		if readCut != nil {
			o.Items, err = readCut(item)
		}
	}
	if err == nil && size > maxObjectSize {
		return tooComplex(n)
	}
	if err = cmp.Or(err, r.count(o, objectOverhead+size)); err != nil {
		return err
	}
	return visit(o)
}

// items returns the node whose children are the items of a list, or nil if o is not a list.
func (o Object) items() (*yaml.Node, error) {
	if o.Node.Kind == yaml.SequenceNode {
		return o.Node, nil
	}
	// If the separator between two documents is missing, the keys of the second would replace those of the first.
	isList := o.Node.Kind == yaml.MappingNode && strings.HasSuffix(o.Kind, "List")
	for _, name := range []string{"items", "kind"} {
		if keys := o.keys(name); len(keys) > 1 && (isList || name == "kind" && len(o.keys("metadata"))+len(o.keys("items")) > 1) {
			return nil, &Error{
				Line: keys[1].Line, Message: fmt.Sprintf("%s is already set on line %d", name, keys[0].Line),
				Hint: "remove the duplicate, or separate the two documents with ---",
			}
		}
	}
	switch items := Field(o.Node, "items"); {
	case isList && items != nil && items.Kind == yaml.SequenceNode:
		return items, nil
	case !isList && items != nil && o.APIVersion == "v1": // kubectl prints the kind after the items
		return nil, &Error{
			Line: o.Line, Message: "the object has items, but its kind is not List",
			Hint: "if the export was cut off, repeat it; otherwise, set kind: List",
		}
	case !isList:
		return nil, nil
	case o.Kind != "List" && Field(o.Node, "spec") != nil: // the kind of a custom resource may end with "List"
		return nil, nil
	case items != nil && items.ShortTag() != "!!null":
		return nil, &Error{Line: items.Line, Message: "items is not a list", Hint: "enclose the items in [ ], or start each item with a dash"}
	}
	return &yaml.Node{}, nil
}

// keys returns the object's keys that have the given name.
func (o Object) keys(name string) (keys []*yaml.Node) {
	for i := 0; i < len(o.Content); i += 2 {
		if o.Content[i].Value == name {
			keys = append(keys, o.Content[i])
		}
	}
	return keys
}

func tooComplex(n *yaml.Node) *Error {
	return &Error{n.Line, "the document is too large or too deeply nested", "remove levels of nesting, or replace the YAML aliases with their values", true}
}

// sizeOf returns the size of n with its aliases expanded. It stops above the limit, which nesting beyond depth exceeds.
func sizeOf(n *yaml.Node, depth, limit int) int {
	switch {
	case depth == 0:
		return limit + 1
	case n.Alias != nil:
		return sizeOf(n.Alias, depth-1, limit)
	case n.Kind == yaml.ScalarNode && n.ShortTag() != "!!null": // null can stand for a struct
		return 1 + len(n.Value)/32
	}
	size := 3
	for i := 0; i < len(n.Content) && size <= limit; i++ {
		if n.Kind == yaml.MappingNode && i%2 == 1 {
			size += extraSize[resolve(n.Content[i-1]).Value] * len(resolve(n.Content[i]).Content)
		}
		size += sizeOf(n.Content[i], depth-1, limit-size)
	}
	return size
}

func resolve(n *yaml.Node) *yaml.Node { return cmp.Or(n.Alias, n) }

func text(n *yaml.Node) string {
	if n == nil || n.ShortTag() == "!!null" {
		return ""
	}
	return n.Value
}

// Field returns the value at a path of mapping keys, or nil if there is none. It follows aliases and merge keys.
func Field(n *yaml.Node, path ...string) *yaml.Node {
	if n = resolve(n); len(path) == 0 {
		return n
	}
	var merged []*yaml.Node
	for i := len(n.Content) - 2; i >= 0 && n.Kind == yaml.MappingNode; i -= 2 {
		switch key, value := resolve(n.Content[i]), resolve(n.Content[i+1]); {
		case key.Value == path[0]:
			return Field(value, path[1:]...)
		case key.Tag == "!!merge" && value.Kind == yaml.SequenceNode:
			merged = append(merged, value.Content...)
		case key.Tag == "!!merge":
			merged = append(merged, value)
		}
	}
	for _, m := range merged {
		if value := Field(m, path[0]); value != nil {
			return Field(value, path[1:]...)
		}
	}
	return nil
}

// DropRepeatedKeys keeps the last value of each key, as kubectl does, because Helm charts often repeat a label. It
// returns one of the repetitions, or nil if there are none.
func DropRepeatedKeys(n *yaml.Node) (repeated *yaml.Node) {
	if n = resolve(n); n.Kind == yaml.MappingNode {
		kept, at := n.Content[:0], map[string]int{}
		for pair := range slices.Chunk(n.Content, 2) {
			if i, ok := at[pair[0].Value]; ok {
				kept[i+1], repeated = pair[1], cmp.Or(repeated, pair[0])
			} else {
				at[pair[0].Value], kept = len(kept), append(kept, pair...)
			}
		}
		n.Content = kept
	}
	for _, child := range n.Content {
		repeated = cmp.Or(repeated, DropRepeatedKeys(child))
	}
	return repeated
}
