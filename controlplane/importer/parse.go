package importer

import (
	"bytes"
	"cmp"
	"errors"
	"path"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manifest"
)

// policyWeight is how much more memory a policy needs than a pod of the same size. The import keeps a policy's nodes, and
// builds conditions from them.
const policyWeight = 8

// readFile reads the objects in a YAML, JSON, or HCL file.
func (im *importer) readFile(f spec.File, p product) {
	text, err := manifest.Decode(f.Content)
	if err == nil {
		f.Content = text
	}
	if isTerraform(f) {
		im.terraform = append(im.terraform, f.Name)
		return
	}
	if bytes.Contains(text, []byte("#@")) && bytes.Contains(text, []byte("apiVersion")) {
		if at := yttExpression.FindIndex(text); at != nil {
			im.mistakes.add(place{file: f.Name, line: 1 + bytes.Count(text[:at[0]], []byte("\n"))}, renderFirst, "the file is a ytt template")
			return
		}
	}
	found, before := false, len(im.mistakes)
	visit := func(o manifest.Object) error {
		kept := false
		for _, d := range im.documentsOf(f.Name, o) {
			if found = true; p.read(d) {
				kept = true
				continue
			}
			if !im.readManifest(d) {
				im.skip(d)
			}
			d.root.raw = &yaml.Node{} // later messages need only the document's place
		}
		if kept {
			return im.reader.Keep(o, policyWeight)
		}
		return nil
	}
	switch {
	case err != nil:
	case isHCL(f):
		err = readHCL(text, func(n *yaml.Node) error { return im.reader.ReadNode(n, visit) })
	default:
		err = im.reader.Read(text, visit)
	}
	if bad := new(manifest.Error); errors.As(err, &bad) {
		im.mistakes.add(place{file: f.Name, line: bad.Line}, cmp.Or(bad.Hint, syntaxHint(text)), "%s", bad.Message)
	} else if !found && len(im.mistakes) == before {
		im.checkEmpty(f)
	}
}

// syntaxHint returns the most likely fix for a file that cannot be parsed.
func syntaxHint(text []byte) string {
	has := func(s string) bool { return bytes.Contains(text, []byte(s)) }
	switch {
	case has("{{"), has("{%"):
		return "if the file is a template, render it first: helm template CHART"
	case bytes.HasPrefix(text, []byte("```")):
		return "remove the Markdown code fence"
	case has("\u00a0"):
		return "replace the file's no-break spaces with ordinary spaces"
	case has("\n\t") && has("apiVersion:"):
		return "indent YAML with spaces instead of tabs"
	}
	return "fix the syntax"
}

// hclStart matches the start of an HCL file, which consists of optional comments followed by an assignment or
// a block.
var hclStart = regexp.MustCompile(`\A(?:\s+|#.*\n|//.*\n|(?s:/\*.*?\*/))*(?:"?\w+"?\s*=|\w+\s*\{)`)

func isHCL(f spec.File) bool {
	text := bytes.TrimSpace(f.Content)
	isJSON := bytes.HasPrefix(text, []byte("{")) || bytes.HasPrefix(text, []byte("["))
	return !isJSON && (strings.EqualFold(path.Ext(f.Name), ".hcl") || hclStart.Match(f.Content))
}

// documentsOf returns the document for an object, and those that it embeds. It only checks a list, whose items are
// separate objects.
func (im *importer) documentsOf(file string, o manifest.Object) []*document {
	if o.APIVersion == spec.APIVersion && !o.IsList {
		o.Node = o.AsDocument()
	}
	d := &document{file: file, mistakes: &im.mistakes}
	d.root = (&node{doc: d}).child("the document", o.Line, o.Node)
	switch {
	case o.IsList && o.Items == 0:
		d.root.mistake(emptyExport, "the list has no items")
	case o.IsList:
		if d.root.isMapping() && d.root.get("metadata", "continue").text() != "" {
			d.root.mistake("export the objects with kubectl, which requests all pages", "the list is only one page of a longer list")
		}
	case d.root.isNull():
		d.root.mistake("remove the item", "the list has an empty item")
	case !d.root.isMapping():
		d.root.mistake("pass only files that contain policies or manifests", "the document is neither an object nor a list")
	case len(o.Content) > 0:
		d.identify(cmp.Or(d.root.get("apiVersion").text(), o.APIVersion), cmp.Or(d.root.get("kind").text(), o.Kind), im.Namespace)
		docs := []*document{d}
		if d.loose { // a Consul agent configuration can embed configuration entries
			for _, entry := range d.root.get("configEntries", "bootstrap").list() {
				docs = append(docs, im.documentsOf(file, manifest.Object{Node: entry.raw})...)
			}
		}
		return docs
	}
	return nil
}

// identify sets the group, kind, namespace, name, and label of d.
func (d *document) identify(version, kind, namespace string) {
	if version == "" {
		d.loose = true
		d.kind = d.root.get("kind").text()
		d.label = d.kind
		return
	}
	d.version = version
	if group, rest, ok := strings.Cut(version, "/"); ok {
		d.group, d.version = group, rest
	}
	d.kind = kind
	d.name = cmp.Or(d.root.get("metadata", "name").text(), d.root.get("metadata", "generateName").text())
	d.namespace = cmp.Or(d.root.get("metadata", "namespace").text(), namespace)
	d.label = d.kind + " " + d.namespace + "/" + d.name
}

// policySpec returns the spec field of a Kubernetes policy object. It records an input error for any unknown
// field at the top level or in the metadata. Such a field may be a misindented selector or namespace, and
// ignoring it would apply the policy to the wrong pods.
func (d *document) policySpec() *node {
	d.root.requireKnown("apiVersion", "kind", "metadata", "spec", "status")
	d.root.get("metadata").requireKnown("name", "namespace", "labels", "annotations", "generateName", "uid", "resourceVersion",
		"generation", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "finalizers", "managedFields",
		"ownerReferences", "selfLink")
	d.requireKnownVersion()
	requireRendered(d.root.get("metadata", "namespace"), d.root.get("spec"))
	if d.name == "" {
		d.root.mistake("set metadata.name", "the %s has no name", d.kind)
	}
	return d.root.get("spec")
}
