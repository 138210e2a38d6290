// Command specref generates documentation and schemas from spec.proto. It reads a descriptor set that
// includes comments, as produced by `buf build`, from standard input.
//
// By default, it writes the Markdown field reference, which lists every kind with its fields, types, limits
// and comments. With -crds, it writes Kubernetes CustomResourceDefinitions. With -schema, it writes a JSON
// Schema for editors. With -resources, it writes the list of kinds for the Helm chart's roles.
//
//	specref < set.binpb > fields.md
package main

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

func main() {
	crds := flag.Bool("crds", false, "write CustomResourceDefinitions")
	schema := flag.Bool("schema", false, "write a JSON Schema")
	resources := flag.Bool("resources", false, "write a Helm template that lists the Kubernetes resources")
	flag.Parse()
	if err := run(os.Stdin, os.Stdout, *crds, *schema, *resources); err != nil {
		fmt.Fprintln(os.Stderr, "specref:", err)
		os.Exit(1)
	}
}

func run(in io.Reader, out io.Writer, crds, schema, resources bool) error {
	set, err := io.ReadAll(in)
	if err != nil {
		return err
	}
	r, err := load(set)
	if err != nil {
		return err
	}
	switch {
	case crds:
		return r.writeCRDs(out)
	case schema:
		return r.writeJSONSchema(out)
	case resources:
		return r.writeResources(out)
	}
	_, err = out.Write(r.markdown())
	return err
}

// rulesName is the name of the field option that holds validation rules.
const rulesName = "buf.validate.field"

// reference holds the descriptor of spec.proto and the names of the document kinds.
type reference struct {
	file  protoreflect.FileDescriptor
	kinds map[protoreflect.Name]bool
}

// load parses a descriptor set. It parses the set twice, because the validation rules are an extension whose
// type is defined in the set itself.
func load(set []byte) (*reference, error) {
	plain, err := files(set, nil)
	if err != nil {
		return nil, err
	}
	types := dynamicpb.NewTypes(plain)
	if _, err := types.FindExtensionByName(rulesName); err != nil {
		return nil, fmt.Errorf("find the validation rules extension: %w", err)
	}
	full, err := files(set, types)
	if err != nil {
		return nil, err
	}
	file, err := full.FindFileByPath("zt/v1alpha1/spec.proto")
	if err != nil {
		return nil, err
	}
	document := file.Messages().ByName("Document")
	if document == nil {
		return nil, errors.New("spec.proto has no Document message")
	}
	r := &reference{file: file, kinds: map[protoreflect.Name]bool{}}
	kinds := document.Oneofs().ByName("spec").Fields()
	for i := range kinds.Len() {
		r.kinds[kinds.Get(i).Message().Name()] = true
	}
	return r, nil
}

func files(set []byte, types *dynamicpb.Types) (*protoregistry.Files, error) {
	options := proto.UnmarshalOptions{}
	if types != nil {
		options.Resolver = types
	}
	s := &descriptorpb.FileDescriptorSet{}
	if err := options.Unmarshal(set, s); err != nil {
		return nil, fmt.Errorf("read the descriptor set: %w", err)
	}
	return protodesc.NewFiles(s)
}

// listType names the protobuf message that YAML represents as a plain list. The reference page does not
// document the fields of this message.
const listType = "Strings"

const preface = `# Field reference

This page lists the fields of every document kind, with their types and limits. To learn how the
fields work together, see [spec.md](spec.md) and the page for each kind.

This page is generated. To change it, edit ` + "`proto/zt/v1alpha1/spec.proto`" + ` and run ` + "`make generate`" + `.

| Type | How to write it in YAML |
|---|---|
| duration | A number with a unit, such as ` + "`90s`, `30m`, `2h` or `1h30m`" + ` |
| time | An RFC 3339 timestamp in whole seconds, such as ` + "`\"2030-01-31T18:00:00Z\"`" + ` |
| list | A list with at least one item |
| PEM, JWK Set | A string, preferably a block scalar (` + "`\\|`" + `) |

`

func (r *reference) markdown() []byte {
	var b bytes.Buffer
	b.WriteString(preface)
	b.WriteString("The document kinds are")
	sep := " "
	messages := r.file.Messages()
	for i := range messages.Len() {
		if name := messages.Get(i).Name(); r.kinds[name] {
			fmt.Fprintf(&b, "%s%s", sep, link(name))
			sep = ", "
		}
	}
	b.WriteString(".\n")
	for i := range messages.Len() {
		r.message(&b, messages.Get(i))
	}
	return b.Bytes()
}

func (r *reference) message(b *bytes.Buffer, m protoreflect.MessageDescriptor) {
	fmt.Fprintf(b, "\n## %s\n", m.Name())
	fmt.Fprintln(b, escape(r.comment(m)))
	if r.kinds[m.Name()] {
		fmt.Fprintf(b, "\nFor details and examples, see [%s](%s).\n", m.Name(), kindLink(string(m.Name())))
	}
	if m.Name() == listType {
		return
	}
	b.WriteString("\n| Field | Type | Limits | Description |\n|---|---|---|---|\n")
	fields := m.Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if o := f.ContainingOneof(); o != nil && !o.IsSynthetic() {
			continue
		}
		fmt.Fprintf(b, "| `%s` | %s | %s | %s |\n", f.JSONName(), r.typeOf(f), limits(f), cell(r.comment(f)))
	}
	oneofs := m.Oneofs()
	for i := range oneofs.Len() {
		if o := oneofs.Get(i); !o.IsSynthetic() { // an optional field has a synthetic oneof
			fmt.Fprintf(b, "| `%s` | depends on the kind | required | %s |\n", o.Name(), cell(r.comment(o)))
		}
	}
}

// The comment method returns the leading comment of a descriptor, with its lines joined by spaces. To
// preserve lists, the method keeps the line break before an indented line. A line that is indented by eight
// or more spaces continues a list item, so it is joined to the previous line.
func (r *reference) comment(d protoreflect.Descriptor) string {
	text := r.file.SourceLocations().ByDescriptor(d).LeadingComments
	var b strings.Builder
	for line := range strings.SplitSeq(strings.TrimRight(text, "\n"), "\n") {
		switch {
		case strings.HasPrefix(line, "  ") && !strings.HasPrefix(line, far):
			b.WriteByte('\n')
			line = strings.TrimSpace(line)
		case b.Len() > 0:
			b.WriteByte(' ')
		}
		b.WriteString(strings.TrimSpace(line))
	}
	return b.String()
}

const far = "        "

func (r *reference) typeOf(f protoreflect.FieldDescriptor) string {
	switch {
	case f.IsMap():
		return "map of strings to " + plural(r.single(f.MapValue()))
	case f.IsList():
		return "list of " + plural(r.single(f))
	}
	return r.single(f)
}

func (r *reference) single(f protoreflect.FieldDescriptor) string {
	switch f.Kind() {
	case protoreflect.StringKind:
		return "string"
	case protoreflect.BoolKind:
		return "boolean"
	case protoreflect.Uint32Kind, protoreflect.DoubleKind:
		return "number"
	case protoreflect.MessageKind:
		switch f.Message().FullName() {
		case "google.protobuf.Duration":
			return "duration"
		case "google.protobuf.Timestamp":
			return "time"
		}
		if f.Message().ParentFile() == r.file {
			return link(f.Message().Name())
		}
	default:
	}
	panic("specref: unsupported type for field " + string(f.FullName()))
}

func plural(name string) string {
	if name == "string" {
		return "strings"
	}
	return name
}

func link(name protoreflect.Name) string {
	return fmt.Sprintf("[%s](#%s)", name, strings.ToLower(string(name)))
}

// cell formats a comment as the content of a Markdown table cell.
func cell(s string) string {
	lines := strings.Split(escape(s), "\n")
	for i, line := range lines[1:] {
		if word, rest, ok := strings.Cut(line, " "); ok {
			line = "`" + word + "`: " + strings.TrimSpace(rest)
		}
		lines[i+1] = line
	}
	return strings.Join(lines, "<br>")
}

// escape escapes the Markdown special characters in s, leaving code spans intact except for "|".
func escape(s string) string {
	var b strings.Builder
	code := false
	for _, c := range s {
		switch {
		case c == '`':
			code = !code
		case c == '|':
			b.WriteByte('\\')
		case !code && (c == '*' || c == '_'):
			b.WriteByte('\\')
		case !code && c == '<':
			b.WriteString("&lt;")
			continue
		}
		b.WriteRune(c)
	}
	return b.String()
}

// sharedPages maps each kind without a page of its own to the page that describes it.
var sharedPages = map[string]string{
	"Credential": "external-service",
	"EdgeRoute":  "edge-gateway",
	"Exception":  "block",
	"Segment":    "mesh",
	"Service":    "workload",
}

// kindLink returns the link from the field reference to the heading that has the kind's name.
func kindLink(kind string) string {
	page, shared := sharedPages[kind]
	if !shared {
		page = kebab(kind)
	}
	return "kinds/" + page + ".md#" + strings.ToLower(kind)
}

// kebab converts a name to kebab case, such as "identity-provider" for "IdentityProvider".
func kebab(s string) string {
	var b strings.Builder
	for i, c := range s {
		if c >= 'A' && c <= 'Z' {
			if i > 0 {
				b.WriteByte('-')
			}
			c += 'a' - 'A'
		}
		b.WriteRune(c)
	}
	return b.String()
}
