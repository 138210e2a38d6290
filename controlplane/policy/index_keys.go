package policy

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// key returns the radix tree key of a Ref. The namespace and the name are each terminated by a zero byte. As
// a result, no key is a prefix of another key, and a prefix search for a namespace finds only the keys in
// that namespace.
func key(r spec.Ref) []byte { return appendKey(make([]byte, 0, keySize(r)), r) }

func appendKey(b []byte, r spec.Ref) []byte {
	return append(append(append(append(b, r.Namespace...), 0), r.Name...), 0)
}

func keySize(r spec.Ref) int { return len(r.Namespace) + len(r.Name) + 2 }

// keyRoom is a buffer size that fits a key of two DNS labels, so that lookups do not allocate.
const keyRoom = 128

// pairKey returns a two-part radix tree key that consists of the prefix followed by the key of r. The prefix
// is either another key or a caller term, which identifies a grant's callers (see anyTerm).
func pairKey[P ~string | ~[]byte](prefix P, r spec.Ref) []byte {
	b := make([]byte, 0, len(prefix)+keySize(r))
	return appendKey(append(b, prefix...), r)
}

func sortedKeys[V any](m map[spec.Ref]V) []spec.Ref {
	out := make([]spec.Ref, 0, len(m))
	for ref := range m {
		out = append(out, ref)
	}
	slices.SortFunc(out, spec.Ref.Compare)
	return out
}

// A caller term is a key prefix in Index.byCaller that identifies a grant's callers, such as one workload or
// one namespace. No term is a prefix of another, so a prefix search for a term finds only that term's grants.
const anyTerm = "a\x00"

func namespaceTerm(ns string) string { return "n\x00" + ns + "\x00" }

func workloadTerm(caller spec.Ref) string { return "w\x00" + string(key(caller)) }

// gatewayTermPrefix is the first part of every gatewayTerm.
const gatewayTermPrefix = "g"

func gatewayTerm(gateway spec.Ref) string { return gatewayTermPrefix + "\x00" + string(key(gateway)) }

func segmentTerm(name string) string { return "s\x00" + name + "\x00" }

func idTerm(id string) string { return "i\x00" + id + "\x00" }

func (n callerSpec) terms() []string {
	var terms []string
	if n.Any {
		terms = append(terms, anyTerm)
	}
	for _, ns := range n.Namespaces {
		terms = append(terms, namespaceTerm(ns))
	}
	for _, w := range n.Workloads {
		terms = append(terms, workloadTerm(w))
	}
	for _, g := range n.Gateways {
		terms = append(terms, gatewayTerm(g))
	}
	for _, s := range n.segments {
		terms = append(terms, segmentTerm(s))
	}
	for _, id := range n.IDs {
		terms = append(terms, idTerm(id))
	}
	return terms
}

// termsOf returns the caller terms under which p's grants may be indexed.
func (ix *Index) termsOf(p principal) []string {
	if !p.isWorkload() {
		return []string{idTerm(p.id)}
	}
	if p.gateway {
		return []string{gatewayTerm(p.workload)}
	}
	terms := []string{anyTerm, namespaceTerm(p.workload.Namespace), workloadTerm(p.workload)}
	for _, s := range ix.segments.segmentsOf(p.workload) {
		terms = append(terms, segmentTerm(s.ref.Name))
	}
	for _, id := range ix.ids(p) {
		terms = append(terms, idTerm(id))
	}
	return terms
}
