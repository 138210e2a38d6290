package importer

import (
	"bytes"
	"cmp"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file rejects input that may hide policies: Terraform files, failed exports, and templates.

// exportCommands maps each product to a command that prints its active policies.
var exportCommands = map[string]string{
	Istio:         "kubectl get authorizationpolicies,peerauthentications,requestauthentications -A -o yaml",
	NetworkPolicy: "kubectl get networkpolicies -A -o yaml",
	Consul:        "consul config list -kind service-intentions | xargs -I{} consul config read -kind service-intentions -name {}",
}

// IsTerraform reports whether name is the name of a configuration or state file of Terraform, OpenTofu, or Terragrunt.
func IsTerraform(name string) bool {
	name = strings.TrimSuffix(strings.ToLower(filepath.Base(name)), ".json")
	return slices.Contains([]string{".tf", ".tofu", ".tfstate"}, filepath.Ext(name)) || name == "terragrunt.hcl"
}

// terraformBlock matches the start of a top-level Terraform block. In a YAML string, such a block is indented.
var terraformBlock = regexp.MustCompile(`^(?:(?:resource|data)\s+"[\w-]+"\s+"[\w-]+"|(?:module|provider|variable)\s+"[\w-]+"|terraform)\s*\{`)

func isTerraform(f spec.File) bool {
	for line := range bytes.Lines(f.Content) {
		if terraformBlock.Match(line) {
			return true
		}
	}
	return IsTerraform(f.Name)
}

// rejectTerraform records one input error for all Terraform files. Their policies cannot be read without evaluating
// variables and modules, and any module can define a policy.
func (im *importer) rejectTerraform(product string) {
	if files := union(im.terraform, nil); files != nil {
		im.mistakes.add(place{file: files[0], line: 1},
			"apply the Terraform configuration, export the policies with \""+exportCommands[product]+"\", and import that export instead of these files",
			"the import cannot evaluate Terraform files, which may define policies: %s", strings.Join(files, ", "))
	}
}

// emptyExport is the hint for input without any objects. A failed kubectl command prints nothing or an empty list.
const emptyExport = "if an export failed, repeat it, because it may contain policies that deny requests; if there is nothing to export, omit the file"

// checkEmpty handles a file without any documents.
func (im *importer) checkEmpty(f spec.File) {
	at := place{file: f.Name, line: 1}
	if bytes.Contains(f.Content, []byte("#")) || bytes.Contains(f.Content, []byte("//")) || bytes.Contains(f.Content, []byte("/*")) {
		im.noteUnread(at, "this file is meant to define nothing", "the file contains only comments", "if the file is the output of a template, check the template's values")
	} else {
		im.mistakes.add(at, emptyExport, "the file is empty")
	}
}

// placeholder matches the variables of Helm, Jinja, envsubst, Flux, and Kustomize. Within a string, they are valid YAML.
var placeholder = regexp.MustCompile(`\{\{.*\}\}|\{%.*%\}|\$\{[A-Za-z_][^}]*\}|\$\([A-Z_][A-Z0-9_]*\)|^\$[A-Z_][A-Z0-9_]*$`)

// yttExpression matches a ytt annotation. A YAML parser takes it for a comment, and sees an empty value.
var yttExpression = regexp.MustCompile(`(?m)^[^#\n]*#@ ?[a-z]`)

const renderFirst = "render the template, or export the objects from the cluster, and import the result"

// requireRendered records an input error for the first template variable in each of the nodes. A policy with a
// variable in its namespace or selector would otherwise apply to no pod, and would deny nothing.
func requireRendered(nodes ...*node) {
	for _, n := range nodes {
		if v := n.find(func(v *node) bool {
			return strings.ContainsAny(v.raw.Value, "{$") && placeholder.MatchString(v.raw.Value)
		}); v != nil {
			v.mistake(renderFirst, "%s contains the template variable %.80q", v.name, placeholder.FindString(v.raw.Value))
		}
	}
}

// policyVersions lists the known API versions of the policies in each API group.
var policyVersions = map[string][]string{
	istioGroup: {"v1", "v1beta1"}, "networking.k8s.io": {"v1"}, "extensions": {"v1beta1"}, consulGroup: {"v1alpha1"},
}

// requireKnownVersion records an input error if a policy has an API version whose fields may have another meaning.
func (d *document) requireKnownVersion() {
	if known := policyVersions[d.group]; !slices.Contains(known, d.version) {
		cmp.Or(d.root.get("apiVersion"), d.root).mistake("use "+d.group+"/"+known[0], "unknown version %q in apiVersion", d.version)
	}
}
