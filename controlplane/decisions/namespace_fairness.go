package decisions

import "strings"

// usage counts the entries of a table by the namespace that reported them. A full table makes room at the
// expense of the namespace with the most entries, so that one namespace cannot crowd out the others.
type usage map[string]int

// add adjusts the count of a workload's namespace by n.
func (u usage) add(workload string, n int) {
	namespace := namespaceOf(workload)
	if u[namespace] += n; u[namespace] == 0 {
		delete(u, namespace)
	}
}

// largest returns the namespace with the most entries.
func (u usage) largest() (namespace string) {
	most := 0
	for ns, n := range u {
		if n > most {
			namespace, most = ns, n
		}
	}
	return namespace
}

// crowdsOut returns the namespace with the most entries, and reports whether that namespace would still have
// more entries than the workload's namespace after it has lost half of them.
func (u usage) crowdsOut(workload string) (namespace string, ok bool) {
	namespace = u.largest()
	return namespace, u[namespace]/2 > u[namespaceOf(workload)]
}

func namespaceOf(workload string) string {
	namespace, _, _ := strings.Cut(workload, "/")
	return namespace
}
