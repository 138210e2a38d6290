package spec

import (
	"cmp"
	"errors"
	"strings"

	"buf.build/gen/go/bufbuild/protovalidate/protocolbuffers/go/buf/validate"
	"buf.build/go/protovalidate"
	"google.golang.org/protobuf/reflect/protoreflect"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// PrepareSchema compiles the validation rules in spec.proto, which otherwise happens when the first document is parsed.
func PrepareSchema() {
	_ = protovalidate.Validate(&ztv1.Document{}) // the empty document is invalid
}

// schemaProblems validates d against the annotations in spec.proto and returns the violations as problems.
func schemaProblems(d *Document) Problems {
	err := protovalidate.Validate(d.Document)
	var invalid *protovalidate.ValidationError
	switch {
	case err == nil:
		return nil
	case !errors.As(err, &invalid):
		// The validation rules are compiled into the binary, so a failure here is a programming error and not
		// a problem in the document.
		panic("spec: cannot evaluate the rules in spec.proto: " + err.Error())
	}
	var ps Problems
	reported := map[string]bool{}
	for _, v := range invalid.Violations {
		if ps.full() {
			break
		}
		path := userPath(d.ProtoReflect().Descriptor(), v.Proto.GetField().GetElements())
		if reported[path] {
			continue // report each field once: "" violates both min_len and pattern
		}
		reported[path] = true
		code, hint, message := schemaCode(v)
		if code != codeMissing && !d.hasValueAt(path) {
			code, hint = codeMissing, ""
		}
		if code == codeMissing {
			message = "is missing or empty"
		}
		ps = append(ps, d.newProblem(code, path, hint, "%s %s", lastName(path), message))
	}
	return ps
}

// schemaCode returns the problem code, hint and message for a violation. Protovalidate rule IDs have the form
// "type.rule".
func schemaCode(v *protovalidate.Violation) (code, hint, message string) {
	message = v.Proto.GetMessage()
	id := v.Proto.GetRuleId()
	group, rule, _ := strings.Cut(id, ".")
	switch {
	case id == "required", rule == "min_len", rule == "min_items":
		return codeMissing, "", message
	case rule == "max_len", rule == "max_items", rule == "max_pairs":
		return codeTooLong, "", message
	case rule == "pattern":
		message = "is " + quote(v.FieldValue.String()) + ", which is not valid"
		path := v.Proto.GetField().GetElements()
		return codeBadName, patternHints[path[len(path)-1].GetFieldName()], message
	case rule == "in":
		allowed := allowedValues(v.RuleValue.List())
		message = "is " + quote(v.FieldValue.String()) + ", but must be one of " + strings.Join(allowed, ", ")
		if field := v.FieldDescriptor.FullName(); field == "zt.v1alpha1.Port.protocol" || field == "zt.v1alpha1.External.protocol" {
			return codeBadValue, protocolHint(v.FieldValue.String(), field.Parent().Name() == "External", allowed), message
		}
		return codeBadValue, cmp.Or(didYouMean(v.FieldValue.String(), allowed), useOneOf(allowed...)), message
	case rule == "len": // only the start and the end of a time window have a fixed length
		return codeBadValue, hintOf(codeClock), message
	case group == "uint32", group == "double", group == "duration":
		return codeRange, "", message
	}
	return codeBadValue, "", message
}

const trustDomainHint = "A trust domain has at most 247 lowercase letters, digits, hyphens, dots and " +
	"underscores, and starts and ends with a letter or digit."

// patternHints holds the error hints for fields that must match a pattern other than a DNS label.
var patternHints = map[string]string{
	"trust_domain": trustDomainHint,
	"accounts":     "Use a 12-digit AWS account ID.",
	"user":         "Use a Unix user name.",
}

// allowedValues returns the values that a user may write. It omits the empty string, which represents an
// unset field.
func allowedValues(l protoreflect.List) []string {
	var out []string
	for i := range l.Len() {
		if s := l.Get(i).String(); s != "" {
			out = append(out, s)
		}
	}
	return out
}

// userPath converts the protobuf path of a violation to the field path in the user's YAML. In YAML, every
// member of the Document oneof is named "spec", and a Strings message is a plain list.
func userPath(md protoreflect.MessageDescriptor, elements []*validate.FieldPathElement) string {
	path := ""
	for _, e := range elements {
		name, list := e.GetFieldName(), md != nil && md.FullName() == stringsName
		if md != nil {
			if fd := md.Fields().ByName(protoreflect.Name(name)); fd != nil {
				name = pathName(fd)
				if md = fd.Message(); fd.IsMap() {
					md = fd.MapValue().Message()
				}
			}
		}
		if !list {
			path = fieldPath(path, name)
		}
		switch e.GetSubscript().(type) {
		case *validate.FieldPathElement_Index:
			path = itemPath(path, int(e.GetIndex()))
		case *validate.FieldPathElement_StringKey:
			path = fieldPath(path, e.GetStringKey())
		}
	}
	return path
}

// maxItems returns the maximum length of the list fd, or 0 if there is none.
func maxItems(fd protoreflect.FieldDescriptor) int {
	rules, err := protovalidate.ResolveFieldRules(fd)
	if err != nil {
		panic("spec: resolve the rules of " + string(fd.FullName()) + ": " + err.Error())
	}
	return int(rules.GetRepeated().GetMaxItems())
}
