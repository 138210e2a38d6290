package spec

import (
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	usePortName = "Use the port's name instead of its number."
	unwrapItem  = "Remove the list's brackets or leading \"-\"."
)

// isPortNumber reports whether n is a number in a field that holds the names of ports.
func isPortNumber(n *yaml.Node, fd protoreflect.FieldDescriptor) bool {
	return n.Tag == "!!int" && fd.Kind() == protoreflect.StringKind && (fd.Name() == "port" || fd.Name() == "ports")
}

func validFields(md protoreflect.MessageDescriptor) string {
	return "Valid fields are " + strings.Join(fieldNames(md), ", ") + "."
}

// mappingHint returns the hint for a value that is not a mapping with the fields of md.
func mappingHint(n *yaml.Node, md protoreflect.MessageDescriptor) string {
	if n.Kind != yaml.SequenceNode || len(n.Content) == 0 || !hasOnlyFieldsOf(n.Content[0], md) {
		return "Write a single mapping. " + validFields(md)
	}
	if len(n.Content) > 1 {
		return "Write a single mapping. If the items are alternatives, write a separate document for each."
	}
	return unwrapItem
}

func hasOnlyFieldsOf(n *yaml.Node, md protoreflect.MessageDescriptor) bool {
	for i := 0; i < len(n.Content); i += 2 {
		if findField(md, n.Content[i].Value) == nil {
			return false
		}
	}
	return n.Kind == yaml.MappingNode
}

// plainItem matches text that needs no quotes inside brackets.
var plainItem = regexp.MustCompile(`^[\w/][\w./*-]*$`)

// reportNotList reports that n, the value of the list field fd, is not a list.
func (d *decoder) reportNotList(n *yaml.Node, fd protoreflect.FieldDescriptor, path string) {
	switch {
	case fd.Message() != nil && n.Kind == yaml.MappingNode:
		d.reportType(n, path, "a list", "Put the mapping in a list, with brackets or a leading \"-\".")
	case fd.Message() != nil:
		d.reportType(n, path, "a list", "Write a list of mappings. "+validFields(fd.Message()))
	case isPortNumber(n, fd):
		d.reportType(n, path, "a list", "Write the value as a list. "+usePortName)
	default:
		items := strings.Split(n.Value, ",")
		for i, item := range items {
			items[i] = strings.TrimSpace(item)
			plain := yaml.Node{Kind: yaml.ScalarNode, Value: items[i]}
			if !plainItem.MatchString(plain.Value) || fd.Kind() == protoreflect.StringKind && plain.ShortTag() != "!!str" {
				items[i] = strconv.Quote(plain.Value)
			}
		}
		d.reportCorrectable(n, path, "a list", "Use a list: ", "["+strings.Join(items, ", ")+"]")
	}
}

// A correction is a hint that has been applied to a YAML node.
type correction struct {
	problem int    // the index of the problem that has the hint
	shape   string // the part of the hint that holds even if the corrected value is invalid
}

// correct applies the hint of the latest problem by replacing n, so that verifyCorrections can check the hint.
func (d *decoder) correct(n, replacement *yaml.Node, shape string) {
	if d.problems.full() { // the latest problem may not be the one that was just reported
		return
	}
	line, column := n.Line, n.Column
	*n = *replacement
	n.Line, n.Column = line, column
	d.corrected = append(d.corrected, correction{len(d.problems) - 1, shape})
}

// reportCorrectable is like reportType, with a hint that consists of advice and the YAML text to replace the scalar n
// with.
func (d *decoder) reportCorrectable(n *yaml.Node, path, want, advice, replacement string) {
	if n.Kind != yaml.ScalarNode || len(n.Value) > 64 {
		d.reportType(n, path, want, noHint)
		return
	}
	i := len(d.problems)
	if d.reportType(n, path, want, advice+replacement); len(d.problems) == i || d.problems[i].Hint != advice+replacement {
		return
	}
	if corrected, err := parseYAML([]byte(replacement)); err == nil {
		shape := ""
		if corrected.Kind == yaml.SequenceNode {
			shape = "Write the value as a list."
		}
		d.correct(n, corrected, shape)
	}
}

// verifyCorrections decodes the corrected document. If a corrected value is still invalid, as "8080" is for a target,
// the hint for that problem replaces the correction.
func (d *decoder) verifyCorrections(root *yaml.Node) {
	if len(d.corrected) == 0 {
		return
	}
	trial := documentReader{paths: d.paths}
	trial.newDecoder(0).decodeRoot(root)
	for _, c := range d.corrected {
		p := &d.problems[c.problem]
		if i := slices.IndexFunc(trial.problems, func(o Problem) bool { return o.Path == p.Path || strings.HasPrefix(o.Path, p.Path+"[") }); i >= 0 {
			p.Hint = strings.TrimSpace(c.shape + " " + trial.problems[i].Hint)
		}
	}
}
