package spec

import (
	"errors"
	"strings"

	"github.com/ztmesh/ztmesh/internal/certcheck"
)

// ruleProblems validates d in isolation and returns its problems. It covers the rules that the annotations in
// spec.proto cannot express.
func ruleProblems(d *Document) Problems {
	r := &documentChecker{document: d, namespace: d.GetMetadata().GetNamespace()}
	r.checkMetadata()
	if k, ok := KindOf(d); ok { // otherwise, the decoder has reported the missing spec
		k.rules.validate(r, d)
	}
	return r.problems
}

// documentChecker checks one document in isolation.
type documentChecker struct {
	document  *Document
	namespace string
	problems  Problems
}

func (r *documentChecker) report(code, path, hint, format string, args ...any) {
	if !r.problems.full() {
		r.problems = append(r.problems, r.document.newProblem(code, path, hint, format, args...))
	}
}

// checkMetadata checks the namespace and the reserved labels.
func (r *documentChecker) checkMetadata() {
	inMesh := r.namespace == MeshNamespace
	switch k, _ := LookupKind(r.document.GetKind()); { // the decoder has already reported unknown kinds
	case k.scope == meshOnly && !inMesh:
		r.report(codeMeshNamespace, "metadata.namespace", "", "%s documents must be in namespace \"mesh\", not %s", k.Name, quote(r.namespace))
	case k.scope == outsideMesh && inMesh:
		r.report(codeNotInMesh, "metadata.namespace", "", "%s documents are not allowed in namespace \"mesh\"", k.Name)
	}
	m := r.document.GetMetadata()
	r.checkReservedPrefix("metadata.labels", m.GetLabels())
	r.checkReservedPrefix("metadata.annotations", m.GetAnnotations())
}

func (r *documentChecker) checkReservedPrefix(path string, texts map[string]string) {
	for _, name := range sortedKeys(texts) {
		switch {
		case name == TemporaryLabel && path == "metadata.labels":
			if texts[name] != TemporaryValue {
				r.report(codeBadValue, keyPath(path, name), "To keep the document, remove the label.", "the label %s must have the value %q", name, TemporaryValue)
			}
		case strings.HasPrefix(name, reservedPrefix):
			r.report(codeReservedLabel, keyPath(path, name), "", "%s is reserved for ztmesh", quote(name))
		}
	}
}

// checkRef reports an invalid reference.
func (r *documentChecker) checkRef(path, s string) {
	if _, err := ParseRef(s, r.namespace); err != nil {
		r.report(codeReference, path, nameHint(path, s), "%v", err)
	}
}

func (r *documentChecker) checkRefs(path string, list []string) {
	for i, s := range list {
		r.checkRef(itemPath(path, i), s)
	}
}

// checkLabels reports items that are not DNS labels.
func (r *documentChecker) checkLabels(path string, list []string) {
	for i, s := range list {
		r.checkLabel(itemPath(path, i), s)
	}
}

func (r *documentChecker) checkLabel(path, s string) {
	if !isLabel(s) {
		hint := hintOf(codeBadName)
		if strings.Contains(s, "*") {
			hint = nameHint(path, s)
		}
		r.report(codeReference, path, hint, "%s is not a valid name", quote(s))
	}
}

// checkIDs reports items that are not SPIFFE IDs.
func (r *documentChecker) checkIDs(path string, list []string) {
	for i, s := range list {
		r.checkID(itemPath(path, i), s)
	}
}

func (r *documentChecker) checkID(path, s string) {
	if _, _, err := parseID(s); err != nil {
		r.report(codeSPIFFEID, path, "", "%v", err)
	}
}

// field holds the name of a message field and whether the field is set.
type field struct {
	name string
	set  bool
}

// requireOne reports a problem unless exactly one of the given fields is set. If the optional parameter is
// true, leaving all fields unset is also valid. It returns true if there is no problem.
func (r *documentChecker) requireOne(code, path string, optional bool, fields ...field) bool {
	var names, set []string
	for _, f := range fields {
		if names = append(names, f.name); f.set {
			set = append(set, f.name)
		}
	}
	all := strings.Join(names[:len(names)-1], ", ") + " or " + names[len(names)-1]
	switch {
	case len(set) > 1:
		r.report(code, path, "", "%s are set, but only one of %s is allowed", strings.Join(set, " and "), all)
	case len(set) == 0 && !optional:
		r.report(code, path, "", "one of %s is required", all)
	default:
		return true
	}
	return false
}

// rejectFalse reports a problem if a Boolean field is explicitly set to false. It is used for fields that
// must be either true or omitted.
func (r *documentChecker) rejectFalse(path string, value bool) {
	if !value && r.document.hasValueAt(path) {
		r.report(codeBadValue, path, "Set the field to true, or remove it.", "%s cannot be false", lastName(path))
	}
}

// checkCA reports text that does not consist of CA certificates.
func (r *documentChecker) checkCA(path, text string) {
	if err := caProblem(text); errors.Is(err, certcheck.ErrNotDER) {
		r.report(codeCA, path, "Remove the certificate, or ask its issuer for a correctly encoded copy.", "%v", err)
	} else if err != nil {
		r.report(codeCA, path, "", "%v", err)
	}
}

// checkUpgrades reports upgrades other than "websocket".
func (r *documentChecker) checkUpgrades(path string, list []string) {
	for i, u := range list {
		if u != websocket {
			r.report(codeBadValue, itemPath(path, i), useOneOf(websocket), "upgrade %s is not supported; the only supported upgrade is \"websocket\"", quote(u))
		}
	}
}

func (r *documentChecker) checkCIDRs(path string, list []string) {
	for i, s := range list {
		if _, err := ParseCIDR(s); err != nil {
			r.report(codeCIDR, itemPath(path, i), "", "%v", err)
		}
	}
}

// rejectEmpty reports empty strings in a list.
func (r *documentChecker) rejectEmpty(path string, list []string) {
	for i, s := range list {
		if s == "" {
			r.report(codeMissing, itemPath(path, i), "Set a value, or remove the empty item.", "%s is empty", lastName(itemPath(path, i)))
		}
	}
}
