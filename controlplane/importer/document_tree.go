package importer

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/internal/util/typo"
)

// document is one object in an input file.
type document struct {
	file     string
	root     *node
	mistakes *Mistakes

	group, kind     string // for example "security.istio.io" and "AuthorizationPolicy"; Consul entries have no group
	version         string // for example "v1"
	namespace, name string
	label           string // for example "AuthorizationPolicy shop/orders"
	content         string // normalized content, used to compare duplicate definitions

	// The loose field enables Consul's parsing rules. Letter case and underscores in keys are ignored, and a
	// single block is equivalent to a list of one block.
	loose bool
}

// node is a value in a document. A nil node represents an absent or null value and behaves like an empty
// value. Reading a node as the wrong type records an input error.
type node struct {
	raw  *yaml.Node
	name string // the node's key, or the key of the list that contains it
	line int
	doc  *document
}

func (n *node) child(name string, line int, raw *yaml.Node) *node {
	if raw.Kind == yaml.AliasNode {
		raw = raw.Alias
	}
	return &node{raw: raw, name: name, line: line, doc: n.doc}
}

func (n *node) place() place { return place{n.doc.file, n.line, n.doc.label} }

func (n *node) mistake(hint, format string, args ...any) {
	n.doc.mistakes.add(n.place(), hint, format, args...)
}

func (n *node) isNull() bool    { return n == nil || n.raw.ShortTag() == "!!null" }
func (n *node) isMapping() bool { return n != nil && n.raw.Kind == yaml.MappingNode }
func (n *node) isList() bool    { return n != nil && n.raw.Kind == yaml.SequenceNode }

// fields returns the values of a mapping, including the values from YAML merge keys.
func (n *node) fields() []*node {
	switch {
	case n.isNull():
		return nil
	case n.doc.loose && n.isList() && len(n.raw.Content) == 1:
		return n.list()[0].fields()
	case !n.isMapping():
		n.mistake("check the indentation and the dashes", "%s is not a mapping", n.name)
		return nil
	}
	var own, merged []*node
	for i := 0; i < len(n.raw.Content); i += 2 {
		key := n.child("", n.raw.Content[i].Line, n.raw.Content[i])
		switch value := n.child(key.raw.Value, key.line, n.raw.Content[i+1]); {
		case key.raw.ShortTag() != "!!merge":
			own = append(own, value)
		case value.isList():
			for _, item := range value.list() {
				merged = append(merged, item.fields()...)
			}
		default:
			merged = append(merged, value.fields()...)
		}
	}
	if merged == nil {
		return own
	}
	isSet := map[string]bool{}
	for _, o := range own {
		isSet[o.name] = true
	}
	for _, m := range merged {
		if !isSet[m.name] {
			own, isSet[m.name] = append(own, m), true
		}
	}
	return own
}

func (n *node) isNamed(name string) bool {
	if n.doc.loose {
		return strings.EqualFold(strings.ReplaceAll(n.name, "_", ""), name)
	}
	return n.name == name
}

// get returns the value at the given path of keys, or nil if there is none.
func (n *node) get(path ...string) *node {
	for _, name := range path {
		var found *node
		for _, f := range n.fields() {
			if !f.isNamed(name) {
				continue
			}
			if found != nil {
				f.mistake("remove the duplicate, or separate the two documents with ---", "%s is already set on line %d", f.name, found.line)
			}
			found = f
		}
		if n = found; n.isNull() {
			return nil
		}
	}
	return n
}

// list returns the items of a list.
func (n *node) list() []*node {
	switch {
	case n.isNull():
		return nil
	case n.doc.loose && n.isMapping():
		return []*node{n}
	case !n.isList():
		n.mistake("enclose the items in [ ], or start each item with a dash", "%s is not a list", n.name)
		return nil
	}
	var items []*node
	for _, raw := range n.raw.Content {
		item := n.child(n.name, raw.Line, raw)
		if item.isNull() {
			item.mistake("remove the item, or use {} to match everything", "%s has an empty item", n.name)
		}
		items = append(items, item)
	}
	return items
}

// find returns the first value in n, including n itself, that satisfies a test. It returns nil if there is none.
func (n *node) find(test func(*node) bool) *node {
	if n == nil || test(n) {
		return n
	}
	var children []*node
	switch {
	case n.isMapping():
		children = n.fields()
	case n.isList():
		for _, raw := range n.raw.Content {
			children = append(children, n.child(n.name, raw.Line, raw))
		}
	}
	for _, c := range children {
		if found := c.find(test); found != nil {
			return found
		}
	}
	return nil
}

func (n *node) text() string {
	if n.isNull() {
		return ""
	}
	if n.raw.Kind != yaml.ScalarNode {
		n.mistake("use a single value; if the file is a template, render it first", "%s is not a string", n.name)
	}
	return n.raw.Value
}

func (n *node) texts() []string {
	var out []string
	for _, item := range n.list() {
		out = append(out, item.text())
	}
	return out
}

func (n *node) textMap() map[string]string {
	out := map[string]string{}
	for _, f := range n.fields() {
		if first, twice := out[f.name]; twice && first != f.text() { // Helm charts often repeat a label
			f.mistake("remove the duplicate", "%s is set twice with different values", f.name)
		}
		out[f.name] = f.text()
	}
	return out
}

func (n *node) boolean() bool {
	switch strings.ToLower(n.text()) {
	case "true", "yes", "on":
		return true
	case "", "false", "no", "off":
	default:
		n.mistake("use true or false", "%s has the invalid value %q", n.name, n.text())
	}
	return false
}

// port parses n as a port number. It returns 0 if n is absent.
func (n *node) port() uint32 {
	number, ok := parsePort(n.text())
	if n != nil && !ok {
		n.mistake("use a number from 1 to 65535", "%s has the invalid value %q", n.name, n.text())
	}
	return number
}

// parsePort parses a port number. It rejects leading zeros because Kubernetes interprets such numbers as
// octal.
func parsePort(s string) (uint32, bool) {
	number, err := strconv.ParseUint(s, 10, 16)
	if err != nil || s[0] == '0' {
		return 0, false
	}
	return uint32(number), true
}

// unknownField returns the first field of n whose name is not in the given list, and a hint for fixing it.
func (n *node) unknownField(known ...string) (field *node, fix string) {
	for _, f := range n.fields() {
		if slices.ContainsFunc(known, f.isNamed) {
			continue
		}
		if near := typo.Nearest(f.name, known); near != "" {
			return f, "did you mean " + near + "?"
		}
		return f, "valid fields: " + strings.Join(known, ", ")
	}
	return nil, ""
}

// requireKnown records an input error if n has a field that is not in the given list. It is used for the
// parts of a policy where ignoring an unknown field could apply the whole policy to the wrong workloads.
func (n *node) requireKnown(known ...string) {
	if f, fix := n.unknownField(known...); f != nil {
		f.mistake(fix, "unknown field %q", f.name)
	}
}

// unreadable checks n for fields that are not in the given list, and returns nil if there are none. An
// unrecognized field could change which requests a rule matches, so in that case unreadable returns a
// condition whose result is unknown.
func (n *node) unreadable(known ...string) *cond {
	f, fix := n.unknownField(known...)
	if f == nil {
		return nil
	}
	return unknown(f.place(), fmt.Sprintf("requests that depend on %q", f.name), "the import does not recognize that field", fix)
}

// fingerprint returns a string that is identical for equal values, regardless of their formatting and key
// order.
func (n *node) fingerprint() string {
	var parts []string
	switch {
	case n.isNull():
		return "{}"
	case n.isMapping():
		for _, f := range n.fields() {
			parts = append(parts, strconv.Quote(f.name)+f.fingerprint())
		}
		slices.Sort(parts)
		return "{" + strings.Join(parts, ",") + "}"
	case n.isList():
		for _, raw := range n.raw.Content {
			parts = append(parts, n.child(n.name, n.line, raw).fingerprint())
		}
		return "[" + strings.Join(parts, ",") + "]"
	}
	return strconv.Quote(n.raw.Value)
}
