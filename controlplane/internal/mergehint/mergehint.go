// Package mergehint explains the references that break because an apply replaces a whole namespace. Package spec
// sees only the resulting documents, so its hint for such a reference is to check the spelling.
package mergehint

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// messagesAbout returns the messages with which package spec reports a reference to a missing document.
func messagesAbout(k spec.Key) []string {
	missing := func(noun, name string) string { return noun + " " + name + " does not exist" }
	ref := k.Namespace + "/" + k.Name
	switch k.Kind {
	case spec.KindWorkload:
		return []string{missing("workload", ref), missing("service", ref), "namespace " + k.Namespace + " contains no workloads"}
	case spec.KindService:
		return []string{missing("service", ref), missing("external service", ref)}
	case spec.KindGrant:
		return []string{missing("grant", ref)}
	case spec.KindCredential:
		return []string{missing("credential", ref)}
	case spec.KindEdgeGateway:
		return []string{missing("EdgeGateway", ref)}
	case spec.KindIdentityProvider:
		return []string{missing("identity provider", k.Name)}
	case spec.KindSegment:
		return []string{missing("segment", k.Name)}
	}
	return nil
}

// Add replaces the hint of each problem that refers to a removed document. It skips the namespaces in which the apply
// writes no document, because those are emptied on purpose.
func Add(problems spec.Problems, written []*spec.Document, removed []spec.Key) spec.Problems {
	if len(problems) == 0 {
		return problems
	}
	replaced := map[string]bool{}
	for _, d := range written {
		replaced[d.Key().Namespace] = true
	}
	namespaceOf := map[string]string{} // by message
	for _, k := range removed {
		for _, message := range messagesAbout(k) {
			if replaced[k.Namespace] {
				namespaceOf[message] = k.Namespace
			}
		}
	}
	problems = slices.Clone(problems)
	for i, p := range problems {
		if namespace, ok := namespaceOf[p.Message]; ok {
			problems[i].Hint = fmt.Sprintf("The files replace all of namespace %s, which removes the stored documents that they omit. "+
				"To keep those documents, add --merge, or include them in the files.", namespace)
		}
	}
	return problems
}
