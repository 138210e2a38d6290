package spec

import (
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/typo"
)

// typeOfField describes the type of the field fd.
func typeOfField(fd protoreflect.FieldDescriptor) string {
	switch {
	case fd.IsMap():
		return "a mapping"
	case fd.IsList(), isMessage(fd, stringsName):
		return "a list"
	}
	return typeOfItem(fd)
}

// typeOfItem describes the type of the field fd, or of one item if it is a list.
func typeOfItem(fd protoreflect.FieldDescriptor) string {
	switch {
	case isMessage(fd, durationName):
		return "a duration"
	case isMessage(fd, timestampName):
		return "a timestamp"
	case fd.Message() != nil:
		return "a mapping"
	case fd.Kind() == protoreflect.BoolKind:
		return "true or false"
	case fd.Kind() == protoreflect.StringKind:
		return "a string"
	}
	return "a decimal number"
}

// describe describes the type and value of n.
func describe(n *yaml.Node) string {
	switch n.Kind {
	case yaml.MappingNode:
		return "a mapping"
	case yaml.SequenceNode:
		return "a list"
	case yaml.AliasNode:
		return "an alias"
	}
	switch n.Tag {
	case "!!int", "!!float":
		return "the number " + quote(n.Value)
	case "!!bool":
		return "the boolean " + quote(n.Value)
	case "!!timestamp":
		return "the date " + quote(n.Value)
	case "!!null":
		return "nothing"
	}
	return "the string " + quote(n.Value)
}

// quote quotes user input for a message, truncating it to a readable length.
func quote(s string) string {
	const most = 64
	if n := strings.ToValidUTF8(s, "\uFFFD"); len(n) > most {
		s = phrase.Truncate(n, most, "…")
	}
	return strconv.Quote(s)
}

// didYouMean returns a hint that suggests the name most similar to s, or "" if no name is similar.
func didYouMean(s string, names []string) string {
	best := typo.Nearest(s, names)
	if best == "" {
		return ""
	}
	return "Did you mean \"" + best + "\"?"
}
