package spec

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"
)

// YAML formats d as a YAML document in canonical order, with a trailing newline.
func YAML(d *Document) string {
	doc := normalized(d.Document).ProtoReflect()
	root := &yaml.Node{Kind: yaml.MappingNode}
	root.Content = append(root.Content,
		text("apiVersion"), text(APIVersion),
		text("kind"), text(d.GetKind()),
		text("metadata"), mapping(d.GetMetadata().ProtoReflect()))
	if fd := specField(d.GetKind()); fd != nil && doc.Has(fd) {
		root.Content = append(root.Content, text("spec"), mapping(doc.Get(fd).Message()))
	}
	var b bytes.Buffer
	enc := yaml.NewEncoder(&b)
	enc.SetIndent(2)
	if err := enc.Encode(root); err != nil {
		// Encoding cannot fail, because the nodes are only mappings, lists and valid UTF-8 scalars.
		panic(fmt.Sprintf("spec: print %s: %v", d.Key(), err))
	}
	return b.String()
}

func text(s string) *yaml.Node {
	n := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: s}
	switch {
	case strings.ContainsAny(s, "\t\n") || strings.TrimSpace(s) != s:
		// Use double quotes, because plain and block scalars do not always preserve tabs, newlines and
		// surrounding whitespace.
		n.Style = yaml.DoubleQuotedStyle
	case slices.Contains([]string{"y", "n", "yes", "no", "on", "off"}, strings.ToLower(s)):
		// This package parses words such as "yes" and "off" as strings, but YAML 1.1 parsers read them as
		// Booleans. Quote them so that other tools also read them as strings.
		n.Style = yaml.DoubleQuotedStyle
	}
	return n
}

// mapping returns m as a YAML mapping, in the order of the field numbers.
func mapping(m protoreflect.Message) *yaml.Node {
	n := &yaml.Node{Kind: yaml.MappingNode}
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		if fd := fields.Get(i); m.Has(fd) {
			n.Content = append(n.Content, text(fd.JSONName()), value(m.Get(fd), fd))
		}
	}
	return n
}

func value(v protoreflect.Value, fd protoreflect.FieldDescriptor) *yaml.Node {
	switch {
	case fd.IsMap():
		n := &yaml.Node{Kind: yaml.MappingNode}
		var keys []string
		v.Map().Range(func(k protoreflect.MapKey, _ protoreflect.Value) bool {
			keys = append(keys, k.String())
			return true
		})
		slices.Sort(keys)
		for _, k := range keys {
			n.Content = append(n.Content, text(k), single(v.Map().Get(protoreflect.ValueOfString(k).MapKey()), fd.MapValue()))
		}
		return n
	case fd.IsList():
		n := &yaml.Node{Kind: yaml.SequenceNode}
		for i := range v.List().Len() {
			n.Content = append(n.Content, single(v.List().Get(i), fd))
		}
		if fd.Message() == nil {
			n.Style = yaml.FlowStyle
		}
		return n
	}
	return single(v, fd)
}

func single(v protoreflect.Value, fd protoreflect.FieldDescriptor) *yaml.Node {
	switch {
	case isMessage(fd, durationName):
		return text(FormatDuration(v.Message().Interface().(*durationpb.Duration).AsDuration()))
	case isMessage(fd, timestampName):
		at := v.Message().Interface().(*timestamppb.Timestamp).AsTime()
		return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!timestamp", Value: at.Format(time.RFC3339Nano)}
	case isMessage(fd, stringsName):
		values := fd.Message().Fields().ByName("values")
		return value(v.Message().Get(values), values)
	case fd.Message() != nil:
		return mapping(v.Message())
	case fd.Kind() == protoreflect.BoolKind:
		return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!bool", Value: strconv.FormatBool(v.Bool())}
	case fd.Kind() == protoreflect.Uint32Kind:
		return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!int", Value: strconv.FormatUint(v.Uint(), 10)}
	case fd.Kind() == protoreflect.DoubleKind: // without a tag, because a whole number is not a YAML float
		return &yaml.Node{Kind: yaml.ScalarNode, Value: strconv.FormatFloat(v.Float(), 'f', -1, 64)}
	}
	return text(v.String())
}

// FormatDuration formats d without trailing zero units, such as 2h instead of 2h0m0s.
func FormatDuration(d time.Duration) string {
	s := d.String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	if strings.HasSuffix(s, "h0m") {
		s = strings.TrimSuffix(s, "0m")
	}
	return s
}

// Summary describes the content of d in one line, as shown by `ztctl get`. The document is shown as expired
// if it has expired by the given time.
func Summary(d *Document, now time.Time) string {
	k, ok := KindOf(d)
	if !ok {
		return "(unknown kind)"
	}
	return k.rules.summary(d, now)
}

// expiryWords describes a document's expiration time. It returns nil if until is not set.
func expiryWords(until *timestamppb.Timestamp, now time.Time) []string {
	switch {
	case until == nil:
		return nil
	case !until.AsTime().After(now):
		return []string{"(ended)"}
	}
	return []string{"until " + until.AsTime().Format(time.RFC3339)}
}

// shortList joins the first three items of list and appends the number of remaining items.
func shortList(list []string) string {
	if len(list) > 3 {
		return fmt.Sprintf("%s,+%d", strings.Join(list[:3], ","), len(list)-3)
	}
	return strings.Join(list, ",")
}
