package spec

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/manual"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// decoder converts the YAML nodes of one document to its protobuf message.
type decoder struct {
	*documentReader
	offset int // number of lines in the file before the document
	doc    *Document
	// corrected lists the hints that have been applied to the YAML nodes.
	corrected []correction
}

// decode decodes one document and reports its problems. The offset is the number of lines that precede the
// document in its file. The result is nil if the document's kind, namespace or name is invalid.
func (r *documentReader) decode(root *yaml.Node, offset int) *Document {
	d := r.newDecoder(offset)
	doc := d.decodeRoot(root)
	d.verifyCorrections(root)
	return doc
}

func (r *documentReader) newDecoder(offset int) *decoder {
	return &decoder{documentReader: r, offset: offset, doc: &Document{Document: &ztv1.Document{}, file: r.name}}
}

func (d *decoder) decodeRoot(root *yaml.Node) *Document {
	if !d.checkSyntax(root, "", 1) {
		return nil
	}
	if root = fromREST(root); root.Kind != yaml.MappingNode {
		what := describe(root)
		if root.Kind == yaml.ScalarNode && root.Tag == "!!str" {
			what = "a string" // omit the value, because the file may contain a key or a token
		}
		hint := ""
		if root.Kind == yaml.SequenceNode && root.Style&yaml.FlowStyle != 0 {
			hint = listHint
		}
		if strings.Contains(root.Value, `"service-intentions"`) { // YAML reads a small HCL file as one string
			hint = importConsul
		}
		d.report(root, codeNotDocument, "", hint, "a document must be a mapping, not %s", what)
		return nil
	}
	d.recordPosition("", root)
	if !d.decodeDocument(root) || d.problems.full() {
		return nil
	}
	slices.SortStableFunc(d.doc.positions, func(a, b position) int { return cmp.Compare(a.path, b.path) })
	d.problems = append(d.problems, d.doc.validate(schemaProblems)...)
	d.problems = append(d.problems, d.doc.validate(ruleProblems)...)
	if k := d.doc.Key(); specField(k.Kind) == nil || !isLabel(k.Namespace) || !isLabel(k.Name) {
		return nil
	}
	return d.doc
}

// validate runs one validation stage and returns its problems. It omits problems at or near a value that
// already failed an earlier stage, because they are only consequences of the earlier failure.
func (d *Document) validate(stage func(*Document) Problems) Problems {
	found := slices.DeleteFunc(stage(d), func(p Problem) bool { return d.hasProblemNear(p.Path) })
	for _, p := range found {
		d.problemPaths = append(d.problemPaths, p.Path)
	}
	return found
}

// hasProblemNear reports whether a problem has been reported for the given field path, for one of its
// descendants, or for one of its ancestors.
func (d *Document) hasProblemNear(path string) bool {
	within := func(inner, outer string) bool {
		rest, ok := strings.CutPrefix(inner, outer)
		return ok && (rest == "" || rest[0] == '.' || rest[0] == '[')
	}
	return slices.ContainsFunc(d.problemPaths, func(f string) bool { return within(f, path) || within(path, f) })
}

// report reports a problem at the position of node n.
func (d *decoder) report(n *yaml.Node, code, path, hint, format string, args ...any) {
	if d.problems.full() {
		return
	}
	d.add(code, n.Line+d.offset, n.Column, path, hint, fmt.Sprintf(format, args...))
	d.doc.problemPaths = append(d.doc.problemPaths, path)
}

// recordPosition records the position of the value at path.
func (d *decoder) recordPosition(path string, n *yaml.Node) {
	shared, ok := d.paths[path]
	if !ok {
		shared = path
		d.paths[path] = path
	}
	d.doc.positions = append(d.doc.positions, position{shared, int32(n.Line + d.offset), int32(n.Column)})
}

// checkSyntax reports syntax that is invalid in every document: aliases, anchors, tags, duplicate keys,
// escaped control characters and deep nesting. It returns false if decoding should stop.
func (d *decoder) checkSyntax(n *yaml.Node, path string, depth int) bool {
	if depth > maxDepth {
		d.report(n, codeTooDeep, path, "", "values are nested more than %d levels deep", maxDepth)
		return false
	}
	if n.Anchor != "" {
		d.report(n, codeAlias, path, "", "YAML anchor %s is not allowed", quote("&"+n.Anchor))
	}
	if n.Style&yaml.TaggedStyle != 0 {
		d.report(n, codeTag, path, "", "YAML tag %s is not allowed", quote(n.Tag))
	}
	ok := true
	switch n.Kind {
	case yaml.AliasNode:
		d.report(n, codeAlias, path, "", "YAML alias %s is not allowed", quote("*"+n.Value))
	case yaml.ScalarNode:
		if i := invalidCharacter(n.Value); i >= 0 {
			d.report(n, codeControl, path, "", "the string contains the invalid character %+q", []rune(n.Value[i:])[0])
		}
	case yaml.SequenceNode:
		for i, item := range n.Content {
			if ok = d.checkSyntax(item, itemPath(path, i), depth+1) && ok; d.problems.full() {
				return false
			}
		}
	case yaml.MappingNode:
		seen := make(map[string]int, len(n.Content)/2)
		for i := 0; i+1 < len(n.Content); i += 2 {
			key, value := n.Content[i], n.Content[i+1]
			at := fieldPath(path, keyText(key))
			line, twice := seen[key.Value]
			switch {
			case key.Kind != yaml.ScalarNode && !isRejected(key):
				d.report(key, codeWrongType, at, noHint, "a key must be a string, not %s", describe(key))
				ok = d.checkSyntax(key, at, depth+1) && ok
			case key.Tag == "!!merge":
				d.report(key, codeAlias, at, "", "YAML merge keys are not allowed")
				continue
			case twice && !isRejected(key):
				d.report(key, codeDuplicateKey, at, "", "key %s is already defined on line %d", quote(key.Value), line+d.offset)
			default:
				d.checkSyntax(key, at, depth+1) // the key is a scalar or an alias, so it cannot be nested too deeply
				seen[key.Value] = key.Line
			}
			ok = d.checkSyntax(value, at, depth+1) && ok
			if d.problems.full() {
				return false
			}
		}
	}
	return ok
}

// eachKey calls f for each key of the mapping n, skipping keys that checkSyntax has rejected.
func (d *decoder) eachKey(n *yaml.Node, f func(key, value *yaml.Node)) {
	seen := make(map[string]bool, len(n.Content)/2)
	for i := 0; i+1 < len(n.Content) && !d.problems.full(); i += 2 {
		key := n.Content[i]
		if key.Kind != yaml.ScalarNode || isRejected(key) || key.Tag == "!!merge" || seen[key.Value] {
			continue
		}
		seen[key.Value] = true
		f(key, n.Content[i+1])
	}
}

// isRejected reports whether checkSyntax has rejected n, so that its value is not checked again.
func isRejected(n *yaml.Node) bool {
	return n.Kind == yaml.AliasNode || n.Style&yaml.TaggedStyle != 0
}

// decodeDocument decodes apiVersion, kind, metadata and spec. It returns false if the API version or kind is
// unknown, because reporting further problems would only add noise.
func (d *decoder) decodeDocument(root *yaml.Node) bool {
	doc := d.doc.ProtoReflect()
	md := doc.Descriptor()
	written := map[string]*yaml.Node{}
	names := []string{"apiVersion", "kind", "metadata", "spec"}
	d.eachKey(root, func(key, value *yaml.Node) { written[key.Value] = value })
	if v := written["kind"]; v != nil && v.Value == "Secret" {
		d.report(v, codeCredentialValue, "kind", "", "kind Secret is not supported, because documents never contain secret values")
		return false
	}
	if v := written["apiVersion"]; v != nil && v.Value != APIVersion && !isRejected(v) {
		d.report(v, codeAPIVersion, "apiVersion", apiVersionHint(v.Value, written["kind"]), "apiVersion is %s, which is not a supported version", describe(v))
		return false
	}
	if v := written["Kind"]; v != nil && v.Value == "service-intentions" && written["apiVersion"] == nil {
		d.report(root, codeMissing, "apiVersion", importConsul, "apiVersion is missing")
		return false
	}
	d.eachKey(root, func(key, value *yaml.Node) {
		if !slices.Contains(names, key.Value) {
			d.report(key, codeUnknownField, key.Value, didYouMean(key.Value, names), "unknown top-level field %s", quote(key.Value))
			return
		}
		d.recordPosition(key.Value, value)
		if key.Value != "spec" {
			d.decodeField(value, doc, findField(md, key.Value), key.Value)
		}
	})
	for _, name := range names {
		if written[name] == nil && !d.doc.hasProblemNear(name) {
			d.report(root, codeMissing, name, "", "%s is missing", name)
		}
	}
	kind := d.doc.GetKind()
	fd := specField(kind)
	switch {
	case fd != nil:
	case kind == "Gateway": // the name in Istio and in the Kubernetes Gateway API
		d.report(written["kind"], codeUnsupported, "kind", "", "kind Gateway is not supported; the kinds for gateways are EdgeGateway and EdgeRoute")
		return false
	case kind != "":
		d.report(written["kind"], codeUnknownKind, "kind", didYouMean(kind, kindNames()), "unknown kind %s", quote(kind))
		return false
	default:
		if v := written["kind"]; v != nil && !d.doc.hasProblemNear("kind") {
			d.report(v, codeUnknownKind, "kind", "", "kind is empty")
		}
		return false
	}
	if v := written["spec"]; v != nil {
		d.decodeValue(v, "spec", aMapping, func() { d.decodeMessage(v, doc.Mutable(fd).Message(), "spec") })
	}
	return true
}

// decodeMessage decodes the mapping n into m.
func (d *decoder) decodeMessage(n *yaml.Node, m protoreflect.Message, path string) {
	md := m.Descriptor()
	if n.Kind != yaml.MappingNode {
		d.reportType(n, path, aMapping, mappingHint(n, md))
		return
	}
	d.eachKey(n, func(key, value *yaml.Node) {
		name, at := key.Value, fieldPath(path, keyText(key))
		fd := findField(md, name)
		switch {
		case fd != nil:
			d.recordPosition(at, value)
			d.decodeField(value, m, fd, at)
		case d.doc.GetKind() == KindCredential && holdsSecret(at):
			d.report(key, codeCredentialValue, at, "", "a Credential has no field %s, because documents never contain secret values", quote(name))
		default:
			d.report(key, codeUnknownField, at, cmp.Or(didYouMean(name, fieldNames(md)), validFields(md)), "unknown field %s", quote(name))
		}
	})
}

// decodeValue decodes n with the given callback. It does nothing if n is null or if checkSyntax has rejected
// n.
func (d *decoder) decodeValue(n *yaml.Node, path, want string, read func()) {
	switch {
	case isRejected(n):
	case n.Kind == yaml.ScalarNode && n.Tag == "!!null":
		hint := ""
		if path == "spec" {
			hint = "Add the fields, or write \"spec: {}\" if the document needs none."
		} else if strings.HasSuffix(path, "]") {
			hint = "Give the item a value, or remove the item."
		}
		d.report(n, codeNull, path, hint, "the value is missing; expected %s", want)
	default:
		read()
	}
}

// decodeField decodes n into the field fd of m.
func (d *decoder) decodeField(n *yaml.Node, m protoreflect.Message, fd protoreflect.FieldDescriptor, path string) {
	d.decodeValue(n, path, typeOfField(fd), func() {
		switch {
		case fd.IsMap():
			d.decodeMap(n, m.Mutable(fd).Map(), fd.MapKey(), fd.MapValue(), path)
		case fd.IsList():
			d.decodeList(n, m.Mutable(fd).List(), fd, path)
		case isMessage(fd, durationName):
			if v, ok := d.decodeDuration(n, path); ok {
				m.Set(fd, protoreflect.ValueOfMessage(v.ProtoReflect()))
			}
		case isMessage(fd, timestampName):
			if v, ok := d.decodeTimestamp(n, path); ok {
				m.Set(fd, protoreflect.ValueOfMessage(v.ProtoReflect()))
			}
		case fd.Message() != nil:
			d.decodeMessage(n, m.Mutable(fd).Message(), path)
		default:
			v, ok := d.decodeScalar(n, fd, path)
			switch {
			case ok && fd.Kind() == protoreflect.StringKind && v.String() == "":
				d.report(n, codeMissing, path, "Set a value, or omit the field if it is optional.", "%s is empty", lastName(path))
			case ok:
				m.Set(fd, v)
			}
		}
	})
}

// Protobuf messages that YAML represents as a scalar or a list instead of a mapping.
const (
	durationName  = "google.protobuf.Duration"
	timestampName = "google.protobuf.Timestamp"
	stringsName   = "zt.v1alpha1.Strings"
)

func isMessage(fd protoreflect.FieldDescriptor, name protoreflect.FullName) bool {
	return fd.Message() != nil && fd.Message().FullName() == name
}

// decodeList decodes the sequence n.
func (d *decoder) decodeList(n *yaml.Node, l protoreflect.List, fd protoreflect.FieldDescriptor, path string) {
	if n.Kind != yaml.SequenceNode {
		d.reportNotList(n, fd, path)
		return
	}
	if len(n.Content) == 0 {
		d.report(n, codeEmptyList, path, "", "the list is empty")
	}
	if len(n.Content) > 256 {
		// Check the length of a large list before decoding it, so that no time is spent on the items of a
		// list that will be rejected. A small list is cheap to decode, so schemaProblems checks its length
		// after decoding.
		if most := maxItems(fd); most > 0 && len(n.Content) > most {
			d.report(n, codeTooLong, path, "", "the list has %d items; the limit is %d", len(n.Content), most)
			return
		}
	}
	for i, item := range n.Content {
		if d.problems.full() {
			return
		}
		at := itemPath(path, i)
		d.recordPosition(at, item)
		// A rejected item stays in the list, so that the indexes of later items remain correct.
		v := l.NewElement()
		d.decodeValue(item, at, typeOfItem(fd), func() {
			if fd.Message() != nil {
				d.decodeMessage(item, v.Message(), at)
			} else if s, ok := d.decodeScalar(item, fd, at); ok {
				v = s
			}
		})
		l.Append(v)
	}
}

// decodeMap decodes the mapping n, whose values are strings or lists of strings.
func (d *decoder) decodeMap(n *yaml.Node, m protoreflect.Map, keys, fd protoreflect.FieldDescriptor, path string) {
	if n.Kind != yaml.MappingNode {
		d.reportType(n, path, aMapping, "Write each entry as \"name: value\", without a list.")
		return
	}
	if len(n.Content) == 0 && strings.HasPrefix(path, "spec.") {
		d.report(n, codeEmptyList, path, "", "the mapping is empty")
	}
	d.eachKey(n, func(key, value *yaml.Node) {
		at := fieldPath(path, keyText(key))
		d.recordPosition(at, value)
		k, ok := d.decodeScalar(key, keys, at)
		if !ok {
			return
		}
		d.decodeValue(value, at, typeOfField(fd), func() {
			if isMessage(fd, stringsName) {
				list := m.Mutable(k.MapKey()).Message()
				values := list.Descriptor().Fields().ByName("values")
				d.decodeList(value, list.Mutable(values).List(), values, at)
			} else if v, ok := d.decodeScalar(value, fd, at); ok {
				m.Set(k.MapKey(), v)
			}
		})
	})
}

// decodeScalar decodes n as one of the scalar types that spec.proto uses.
func (d *decoder) decodeScalar(n *yaml.Node, fd protoreflect.FieldDescriptor, path string) (v protoreflect.Value, ok bool) {
	switch kind := fd.Kind(); kind {
	case protoreflect.StringKind:
		if n.Kind == yaml.ScalarNode && n.Tag == "!!str" {
			return protoreflect.ValueOfString(n.Value), invalidCharacter(n.Value) < 0
		}
		if isPortNumber(n, fd) {
			d.reportType(n, path, "a string", usePortName)
			return protoreflect.ValueOfString(n.Value), true // lets Check find the name of the port
		}
		d.reportCorrectable(n, path, "a string", "Quote the value: ", strconv.Quote(n.Value))
	case protoreflect.BoolKind:
		if n.Kind == yaml.ScalarNode && n.Tag == "!!bool" { // YAML also allows True, TRUE, False and FALSE
			return protoreflect.ValueOfBool(strings.EqualFold(n.Value, "true")), true
		}
		d.reportType(n, path, "true or false", "Write true or false, without quotes.")
	case protoreflect.Uint32Kind:
		digits := n.Value != "" && strings.Trim(n.Value, "0123456789") == "" && (n.Value[0] != '0' || n.Value == "0")
		negative := n.Tag == "!!int" && strings.HasPrefix(n.Value, "-")
		if n.Kind != yaml.ScalarNode || n.Tag == "!!str" || !digits && !negative {
			d.reportType(n, path, "a decimal number", "Use only decimal digits, without quotes, a sign, leading zeros or separators.")
			break
		}
		u, err := strconv.ParseUint(n.Value, 10, 32)
		if err != nil {
			d.report(n, codeRange, path, "", "%s is out of range", quote(n.Value))
			break
		}
		return protoreflect.ValueOfUint32(uint32(u)), true
	case protoreflect.DoubleKind:
		return d.decodeDouble(n, path)
	default:
		panic("spec: spec.proto has a field of kind " + kind.String() + ", which the decoder does not support")
	}
	return protoreflect.Value{}, false
}

// decodeDouble decodes a finite number that may have a fraction.
func (d *decoder) decodeDouble(n *yaml.Node, path string) (protoreflect.Value, bool) {
	f, err := strconv.ParseFloat(n.Value, 64)
	if n.Kind != yaml.ScalarNode || n.Tag != "!!int" && n.Tag != "!!float" || err != nil {
		d.report(n, codeWrongType, path, "Write a number such as 0.5, without quotes or a unit.", "got %s, expected a decimal number", describe(n))
		return protoreflect.Value{}, false
	}
	if f == 0 {
		f = 0 // gives "-0" the same canonical form as "0"
	}
	return protoreflect.ValueOfFloat64(f), true
}

// decodeDuration decodes a duration in the format of time.ParseDuration.
func (d *decoder) decodeDuration(n *yaml.Node, path string) (proto.Message, bool) {
	if n.Kind != yaml.ScalarNode {
		d.reportType(n, path, "a duration", hintOf(codeDuration))
		return nil, false
	}
	v, err := time.ParseDuration(n.Value)
	if err != nil || n.Tag != "!!str" {
		d.report(n, codeDuration, path, "", "%s is not a valid duration", quote(n.Value))
		return nil, false
	}
	return durationpb.New(v), true
}

// decodeTimestamp decodes an RFC 3339 timestamp. It accepts both string and timestamp nodes, because YAML
// parses an unquoted timestamp as a date.
func (d *decoder) decodeTimestamp(n *yaml.Node, path string) (proto.Message, bool) {
	if n.Kind != yaml.ScalarNode {
		d.reportType(n, path, "a timestamp", hintOf(codeTimestamp))
		return nil, false
	}
	v, err := parseTime(n.Value)
	if err != nil || n.Tag != "!!str" && n.Tag != "!!timestamp" {
		d.report(n, codeTimestamp, path, "", "%s is not a valid timestamp", quote(n.Value))
		return nil, false
	}
	return timestamppb.New(v), true
}

// aMapping describes the type of a message or a map. reportType treats that type differently.
const aMapping = "a mapping"

// reportType reports that n does not have the wanted type. It uses the fallback unless a more specific hint applies.
func (d *decoder) reportType(n *yaml.Node, path, want, fallback string) {
	if d.doc.GetKind() == KindCredential && n.Kind == yaml.ScalarNode && want == aMapping { // the scalar may be a secret
		d.report(n, codeWrongType, path, "See "+manual.URL("docs/reference/kinds/external-service.md#credential")+" for the fields of a Credential.", "got a single value, expected a mapping")
		return
	}
	hint := cmp.Or(exceptFormHint(n, path), misplacedPortHint(path, n.Value))
	switch {
	case hint != "":
	case n.Tag == "!!bool" && strings.EqualFold(n.Value, "false") && (path == "spec.accessLog" || path == "spec.intercept"):
		hint = "Write \"off\", with the quotes. Tools such as kubectl and Helm turn an unquoted off into false."
	case n.Kind == yaml.SequenceNode && len(n.Content) == 1 && want != aMapping && n.Content[0].Kind == yaml.ScalarNode:
		d.report(n, codeWrongType, path, unwrapItem, "got %s, expected %s", describe(n), want)
		d.correct(n, n.Content[0], unwrapItem)
		return
	default:
		hint = fallback
	}
	d.report(n, codeWrongType, path, hint, "got %s, expected %s", describe(n), want)
}

// typeOfField describes the type of the field fd.
func typeOfField(fd protoreflect.FieldDescriptor) string {
	switch {
	case fd.IsMap():
		return aMapping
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
		return aMapping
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

// findField returns the field of md that has the given YAML name, or nil.
func findField(md protoreflect.MessageDescriptor, name string) protoreflect.FieldDescriptor {
	for i := range md.Fields().Len() {
		if fd := md.Fields().Get(i); fd.JSONName() == name {
			return fd
		}
	}
	return nil
}

// fieldNames returns the YAML names of all fields of md.
func fieldNames(md protoreflect.MessageDescriptor) []string {
	names := make([]string, md.Fields().Len())
	for i := range names {
		names[i] = md.Fields().Get(i).JSONName()
	}
	return names
}

// pathName returns the name of a field in YAML. All members of a oneof have the oneof's name. An optional field is
// the only member of a synthetic oneof, and keeps its own name.
func pathName(fd protoreflect.FieldDescriptor) string {
	if o := fd.ContainingOneof(); o != nil && !o.IsSynthetic() {
		return string(o.Name())
	}
	return fd.JSONName()
}
