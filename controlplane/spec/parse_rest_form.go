package spec

import (
	"slices"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// fromREST rewrites a document from the REST API in the syntax of spec files, and returns any other document unchanged.
// Rewriting the nodes, instead of decoding them with protojson, gives both forms the same validation and positions.
//
// The REST form differs in these ways:
//   - Up to two objects with the key "document" may surround the document.
//   - The spec's key is named after the kind, such as "grant".
//   - Unset fields appear with their zero values, which spec files reject.
//   - A list in a mapping is wrapped in an object with the key "values".
func fromREST(root *yaml.Node) *yaml.Node {
	for range 2 {
		if inner := valueOf(root, "document"); inner != nil && !isRejected(inner) && hasOnlyKeys(root, "document", "revision", "staleness") {
			root = inner
		}
	}
	kind := valueOf(root, "kind")
	if kind == nil || valueOf(root, "spec") != nil {
		return root
	}
	field := specField(kind.Value)
	if field == nil || valueOf(root, field.JSONName()) == nil {
		return root
	}
	dropUnset(root, field.ContainingMessage())
	for i := 0; i < len(root.Content); i += 2 {
		if key := root.Content[i]; key.Value == field.JSONName() {
			key.Value = "spec"
		}
	}
	return root
}

// dropUnset removes the unset fields from a node that represents a message, and unwraps the lists in its mappings. It
// leaves everything that is invalid for the decoder to report.
func dropUnset(n *yaml.Node, md protoreflect.MessageDescriptor) {
	if n.Kind != yaml.MappingNode {
		return
	}
	kept := n.Content[:0]
	for i := 0; i+1 < len(n.Content); i += 2 {
		key, value := n.Content[i], n.Content[i+1]
		switch fd := findField(md, key.Value); {
		case fd == nil:
		case isUnset(value, fd):
			continue
		case fd.IsMap():
			for j := 1; j < len(value.Content) && isMessage(fd.MapValue(), stringsName); j += 2 {
				if list := valueOf(value.Content[j], "values"); list != nil && hasOnlyKeys(value.Content[j], "values") {
					value.Content[j] = list
				}
			}
		case fd.Message() == nil:
		case fd.IsList():
			for _, item := range value.Content {
				dropUnset(item, fd.Message())
			}
		default:
			dropUnset(value, fd.Message())
		}
		kept = append(kept, key, value)
	}
	n.Content = kept
}

// isUnset reports whether n is the JSON encoding of a field that is not set.
func isUnset(n *yaml.Node, fd protoreflect.FieldDescriptor) bool {
	switch {
	case isRejected(n):
		return false
	case n.Tag == "!!null":
		return n.Value == "null"
	case fd.IsMap():
		return n.Kind == yaml.MappingNode && len(n.Content) == 0
	case fd.IsList():
		return n.Kind == yaml.SequenceNode && len(n.Content) == 0
	case fd.HasPresence():
		return false
	case fd.Kind() == protoreflect.StringKind:
		return n.Tag == "!!str" && n.Value == ""
	case fd.Kind() == protoreflect.BoolKind:
		return n.Tag == "!!bool" && n.Value == "false"
	}
	return n.Tag == "!!int" && n.Value == "0"
}

// valueOf returns the value of a key, or nil if n is not a mapping with that key.
func valueOf(n *yaml.Node, key string) *yaml.Node {
	for i := 0; n.Kind == yaml.MappingNode && i+1 < len(n.Content); i += 2 {
		if n.Content[i].Value == key {
			return n.Content[i+1]
		}
	}
	return nil
}

// hasOnlyKeys reports whether every key of the mapping n is one of the given keys.
func hasOnlyKeys(n *yaml.Node, keys ...string) bool {
	for i := 0; i < len(n.Content); i += 2 {
		if !slices.Contains(keys, n.Content[i].Value) {
			return false
		}
	}
	return true
}
