package onboard

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The names of the files with which the user splits service accounts.
const (
	DocumentsFile = "ztmesh.yaml"
	SwitchScript  = "switch.sh"
	UndoScript    = "undo.sh"
	accountsFile  = "accounts.yaml"
)

// patchMark starts each patch, so that a later run does not read the patch as a manifest.
const patchMark = "# ztctl onboard generated this patch.\n"

const componentComment = `# List this directory under "components" in an overlay that has the applications as its resources, and that changes
# neither names nor namespaces. Apply ` + DocumentsFile + ` first. It is not listed here, because applying it again would
# undo the policy from "ztctl suggest".
`

const switchComment = `# Creates the service accounts and switches the controllers to them, one at a time. Apply ` + DocumentsFile + ` first.`

const undoComment = `# Switches the controllers back to their shared service accounts. If the pods have sidecars, the Workloads of those
# accounts must have the ports and Grants first. When no pod uses the new accounts, delete the objects in ` + accountsFile + `.`

// An Account is a service account that replaces a shared one for one controller.
type Account struct {
	Namespace  string `json:"namespace"`
	Name       string `json:"name"`
	Replaces   string `json:"replaces"`
	Controller string `json:"controller"`
}

// addSplitFiles adds the new accounts and their files to a result.
func (g *generator) addSplitFiles(o *Objects, r *Result) (err error) {
	if g.checkMoves(); g.moves == nil {
		return nil
	}
	addYAML := func(name, comment string, objects ...yamlMap) {
		text := bytes.NewBufferString(comment)
		enc := yaml.NewEncoder(text)
		enc.SetIndent(2)
		for _, object := range objects {
			if err == nil {
				err = enc.Encode(object)
			}
		}
		r.Files = append(r.Files, spec.File{Name: name, Content: text.Bytes()})
	}
	var accounts, patches []yamlMap
	forward, back := kubectl("apply", "-f", accountsFile), ""
	if !r.Direct {
		forward = kubectl("wait", "-f", DocumentsFile, "--for", "condition=Ready", "--timeout", "5m") + forward
	}
	for _, m := range g.moves {
		g.checkAccount(o, m)
		r.Accounts = append(r.Accounts, Account{m.namespace(), m.to, m.from, m.source})
		file := "patches/" + m.namespace() + "." + m.to + ".yaml"
		addYAML(file, patchMark, m.patch())
		accounts, patches = append(accounts, g.newAccount(o, m)), append(patches, yamlMap{"path": file, "target": m.target(o)})
		forward, back = forward+m.commands(m.to), m.commands(m.from)+back
	}
	addYAML(accountsFile, "", append(accounts, g.newBindings(o)...)...)
	addYAML("kustomization.yaml", componentComment, yamlMap{
		"apiVersion": "kustomize.config.k8s.io/v1alpha1", "kind": "Component", "resources": []string{accountsFile}, "patches": patches,
	})
	r.Files = append(r.Files, spec.File{Name: DocumentsFile, Content: []byte(r.YAML())}, script(SwitchScript, switchComment, forward), script(UndoScript, undoComment, g.undoGuards()+back))
	return err
}

// undoGuards returns commands that stop the undo script if it would move pods with sidecars to a Workload without ports.
func (g *generator) undoGuards() string {
	const guard = `meshed=$(kubectl "$@" -n %[1]s get pods -l ztmesh.dev/sidecar -o name)
if [ -n "$meshed" ] && [ -z "$FORCE" ]; then
  echo 'The pods in namespace %[1]s have sidecars, but the shared Workloads were generated without their ports.' >&2
  echo 'Apply the output of "ztctl onboard --reopen all" for the unpatched manifests and the namespace, and run this script with FORCE=1.' >&2
  exit 1
fi
`
	var guards []string
	for _, m := range g.moves {
		if m.shared == nil || len(m.shared.GetWorkload().GetServes()) == 0 {
			guards = append(guards, fmt.Sprintf(guard, m.namespace()))
		}
	}
	return strings.Join(sortedSet(guards), "")
}

// patch returns a merge patch that selects the new account.
func (m *move) patch() yamlMap {
	fields := yamlMap{"serviceAccountName": m.to}
	if slices.ContainsFunc(m.pods, func(p *pod) bool { return p.Spec.ServiceAccount != "" }) {
		fields["serviceAccount"] = m.to
	}
	out := yamlMap{"spec": fields}
	for _, key := range slices.Backward(m.path) {
		out = yamlMap{key: out}
	}
	out["apiVersion"], out["kind"], out["metadata"] = m.APIVersion, m.Kind, yamlMap{"namespace": m.namespace(), "name": m.Metadata.Name}
	return out
}

// target returns the regular expressions with which Kustomize finds the controller.
func (m *move) target(o *Objects) yamlMap {
	out := yamlMap{"kind": m.Kind, "name": regexp.QuoteMeta(m.Metadata.Name), "namespace": m.namespace()}
	if m.group() != "" {
		out["group"] = m.group()
	}
	// Kustomize assigns a manifest without a namespace to "default", and still matches that after an overlay sets one.
	hasNamesake := slices.ContainsFunc(o.pods, func(p *pod) bool {
		return p.source != m.source && p.kind == m.Kind && p.name == m.Metadata.Name
	})
	if m.namespace() != "default" && !hasNamesake {
		out["namespace"] = "(" + m.namespace() + "|default)"
	}
	return out
}

// commands returns the commands that switch a deployed controller to an account.
func (m *move) commands(account string) string {
	if m.isImmutable() {
		return ""
	}
	patch := fmt.Sprintf(`{"spec":{"serviceAccountName":%q}}`, account)
	for _, key := range slices.Backward(m.path) {
		patch = fmt.Sprintf("{%q:%s}", key, patch)
	}
	name := m.resource() + "/" + m.Metadata.Name
	text := kubectl("-n", m.namespace(), "patch", name, "--type", "merge", "-p", patch)
	if m.group() == "apps" && !m.keepsPods {
		text += kubectl("-n", m.namespace(), "rollout", "status", name, "--timeout", "30m")
	}
	return text
}

// kubectl returns one line of a script. The value of -f is a file in the script's directory.
func kubectl(args ...string) string {
	return `kubectl "$@" ` + strings.Replace(shell.Join(args...), " -f ", ` -f "$(dirname "$0")"/`, 1) + "\n"
}

func script(name, comment, commands string) spec.File {
	return spec.File{Name: name, Content: []byte("#!/bin/sh\n" + comment + "\n# Arguments, such as --context, are passed to kubectl.\nset -e\n" + commands)}
}
