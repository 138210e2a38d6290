package onboard

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// Pods that share a service account have one identity. Splitting the account gives each controller an account of its
// own. This file decides which controllers move, and names their accounts.

// splitAnnotation marks the service accounts, bindings and Workloads that were generated for a controller, so that a
// later run does not mistake them for name collisions.
const splitAnnotation = "ztmesh-split-for"

// splitMark returns the value of the splitAnnotation for a controller's copy of an account or a binding.
func splitMark(source, original string) string { return source + ", from " + original }

// A move gives the pods of one controller a new service account.
type move struct {
	*controller
	source   string // see pod.source
	pods     []*pod
	from, to string
	shared   *spec.Document // the Workload of the old account, or nil
}

func (m *move) namespace() string { return m.Metadata.Namespace }

// planMoves splits the shared service accounts of a namespace. It changes the pods to their new accounts, so that the
// rest of onboarding sees the result.
func (g *generator) planMoves(o *Objects, namespace string) {
	bySource := map[string][]*pod{}
	for _, p := range o.pods {
		if p.Metadata.Namespace == namespace && g.canJoin(p) {
			bySource[p.source] = append(bySource[p.source], p)
		}
	}
	byAccount := map[string][]*move{}
	for _, source := range slices.Sorted(maps.Keys(bySource)) {
		m := &move{source: source, pods: bySource[source], from: bySource[source][0].account()}
		for _, p := range m.pods {
			// During a rollout, only the template has the current account. A template without containers is a patch.
			if p.controller != nil && (m.controller == nil || p.Spec.Containers != nil) {
				m.controller, m.from = p.controller, p.account()
			}
		}
		m.shared = g.workloadOfAccount(namespace, m.from)
		byAccount[m.from] = append(byAccount[m.from], m)
	}
	taken := o.accountNames(namespace)
	for _, account := range slices.Sorted(maps.Keys(byAccount)) {
		group := byAccount[account]
		// The controller after which the account is named keeps it, together with the trust that others place in it.
		// No kind of job does, such as a Job or a CronJob.
		keeper := slices.IndexFunc(group, func(m *move) bool {
			return account != "default" && m.pods[0].name == account && !strings.HasSuffix(m.pods[0].kind, "Job")
		})
		for i, m := range group {
			m.to = g.preparedAccount(o, namespace, splitMark(m.source, account))
			if i == keeper || len(group) == 1 && m.to == "" {
				continue
			}
			if cause, hint := g.obstacle(o, m); cause != "" {
				g.notes.add(Warning, hint, "%s keeps the shared service account %s, because %s", m.source, account, cause)
				continue
			}
			if m.to == "" {
				m.to = g.freeAccountName(m, taken)
			}
			taken[m.to], g.moves = true, append(g.moves, m)
			for _, p := range m.pods {
				p.Spec.ServiceAccountName = m.to
			}
		}
	}
}

func (g *generator) workloadOfAccount(namespace, name string) *spec.Document {
	return g.workloadOf(&application{account: &spec.ServiceAccount{Cluster: g.cluster, Namespace: namespace, Name: name}})
}

// obstacle explains why a controller cannot move, or returns empty strings.
func (g *generator) obstacle(o *Objects, m *move) (cause, hint string) {
	const byHand = "give it a service account where it is defined, and run ztctl onboard again"
	switch c := m.controller; {
	case c == nil:
		return "the input has no pod template for it, as is usual for an operator's pods", byHand
	case len(c.Metadata.OwnerReferences) > 0:
		owner := c.Metadata.OwnerReferences[0]
		return fmt.Sprintf("its owner, %s %s, would undo a patch", owner.Kind, owner.Name), "set the service account in the owner, and run ztctl onboard again"
	case c.isImmutable() && (o.live || c.Metadata.UID != ""):
		return "an existing " + c.Kind + " is immutable", byHand
	case cmp.Or(c.Metadata.Annotations["helm.sh/hook"], c.Metadata.Annotations["argocd.argoproj.io/hook"]) != "":
		return "it is a hook, which can run before a new account exists", byHand
	case c.Metadata.Name == c.Metadata.GenerateName || !names.Host(c.Metadata.Name) || !names.Host(c.resource()) || !names.Host(m.from):
		return "a patch needs a fixed, valid name and kind", byHand
	case m.shared != nil:
		return g.policyObstacle(o, m)
	}
	return "", ""
}

// preparedAccount returns the name that an earlier run has chosen for a controller's account, or "".
func (g *generator) preparedAccount(o *Objects, namespace, mark string) string {
	for _, a := range slices.Concat(o.accounts, o.appliedAccounts) {
		if a.Metadata.Namespace == namespace && a.Metadata.Annotations[splitAnnotation] == mark {
			return a.Metadata.Name
		}
	}
	for _, d := range g.existing {
		a, ok := d.ServiceAccount()
		if ok && a.Cluster == g.cluster && a.Namespace == namespace && d.GetMetadata().GetAnnotations()[splitAnnotation] == mark && o.account(namespace, a.Name) == nil {
			return a.Name
		}
	}
	return ""
}

// accountNames returns the names of service accounts that are in use. They include the names that only a binding has,
// because a new account with such a name would gain the binding's role.
func (o *Objects) accountNames(namespace string) map[string]bool {
	taken := map[string]bool{"default": true}
	add := func(ns, name string) { taken[name] = taken[name] || ns == namespace }
	for _, a := range slices.Concat(o.accounts, o.appliedAccounts) {
		add(a.Metadata.Namespace, a.Metadata.Name)
	}
	for _, p := range o.pods {
		add(p.Metadata.Namespace, p.account())
	}
	for _, b := range o.bindings {
		for _, s := range b.Subjects {
			add(s.account(b))
		}
	}
	for _, r := range o.references {
		add(r.namespace, r.account)
	}
	return taken
}

// freeAccountName names an account after its controller, and adds the controller's kind if that name is taken.
func (g *generator) freeAccountName(m *move, taken map[string]bool) string {
	isTaken := func(name string) bool { return taken[name] || g.workloadOfAccount(m.namespace(), name) != nil }
	if name := freeName(m.Metadata.Name, func(string) bool { return false }); !isTaken(name) {
		return name
	}
	name := freeName(m.Metadata.Name+"-"+m.Kind, isTaken)
	g.notes.add(Info, "", "%s gets the service account %s, because its own name is in use", m.source, name)
	return name
}

// moveTo returns the move that creates a service account, or nil.
func (g *generator) moveTo(namespace, account string) *move {
	if i := slices.IndexFunc(g.moves, func(m *move) bool { return m.namespace() == namespace && m.to == account }); i >= 0 {
		return g.moves[i]
	}
	return nil
}

// alignProtocols gives the ports behind one port of a ClusterIP the same protocol if a split has separated their pods.
// Callers use one protocol for all of those pods.
func alignProtocols(o *Objects, apps []*application) {
	for _, s := range o.services {
		for _, sp := range s.Spec.Ports {
			var behind []*port
			moved := false
			for _, a := range apps {
				for _, p := range a.pods {
					if to := a.port(p.resolve(sp.target())); to != nil && s.selects(p) && isTCP(sp.Protocol) {
						behind, moved = append(behind, to), moved || a.move != nil
					}
				}
			}
			if !moved || s.Spec.ClusterIP == "None" {
				continue
			}
			common := behind[0].choice
			for _, p := range behind {
				common = common.merge(p.choice, "", "")
			}
			for _, p := range behind {
				if p.protocol != common.protocol {
					p.choice = choice{common.protocol, "the pods of Service " + s.Metadata.Name + " declare different protocols"}
				}
			}
		}
	}
}

// checkMoves reports the controllers that need more than a patch.
func (g *generator) checkMoves() {
	if g.moves == nil {
		g.notes.add(Info, "", "no controller gets a new service account, so no files are written")
	}
	var managed []string
	for _, m := range g.moves {
		switch {
		case m.isImmutable():
			g.notes.add(Warning, "if it already exists, delete it before you apply the patched manifest", "%s is immutable, so the Kustomize component patches it, but switch.sh skips it", m.source)
		case m.keepsPods:
			g.notes.add(Warning, "delete its pods or resume its rollout after the switch", "%s does not replace all of its pods when its service account changes", m.source)
		}
		if m.Metadata.UID != "" {
			managed = append(managed, m.source)
		}
	}
	if managed != nil {
		g.notes.add(Info, "add the Kustomize component to their manifests, or set the accounts in their chart",
			"a deployment tool may switch %s back to the shared service account", phrase.List(managed, maxListed))
	}
}
