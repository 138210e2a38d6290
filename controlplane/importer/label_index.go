package importer

import "slices"

// The indexes in this file avoid testing every selector against every pod. A lookup may return too much, so
// the caller must still evaluate the selectors.

type labelKey struct{ namespace, key string }

type labelValue struct {
	labelKey
	value string
}

// rarest returns the requirement of s whose values have the fewest entries in an index. It returns false if s
// requires no specific value.
func rarest[T any](namespace string, s selector, index map[labelValue][]T) (best requirement, ok bool) {
	least := 0
	for _, r := range s {
		if r.negated || r.values == nil {
			continue
		}
		n := 0
		for _, value := range r.values {
			n += len(index[labelValue{labelKey{namespace, r.key}, value}])
		}
		if !ok || n < least {
			best, least, ok = r, n, true
		}
	}
	return best, ok
}

// selectorIndex finds the policies or Services that may select a pod. The zero value is an empty index.
type selectorIndex[T any] struct {
	items   []T
	unkeyed map[string][]int    // per namespace, the items that require no specific label value
	keys    map[string][]string // per namespace, the label keys in byKey
	byKey   map[labelKey][]int
	byValue map[labelValue][]int
}

func (x *selectorIndex[T]) add(namespace string, s selector, item T) {
	if x.items == nil {
		x.unkeyed, x.keys, x.byKey, x.byValue = map[string][]int{}, map[string][]string{}, map[labelKey][]int{}, map[labelValue][]int{}
	}
	i := len(x.items)
	x.items = append(x.items, item)
	r, ok := rarest(namespace, s, x.byValue)
	if !ok {
		x.unkeyed[namespace] = append(x.unkeyed[namespace], i)
		return
	}
	k := labelKey{namespace, r.key}
	if x.byKey[k] == nil {
		x.keys[namespace] = append(x.keys[namespace], r.key)
	}
	x.byKey[k] = append(x.byKey[k], i)
	for _, value := range r.values {
		x.byValue[labelValue{k, value}] = append(x.byValue[labelValue{k, value}], i)
	}
}

// lookup returns the items of the given namespaces that may select l, in the order in which they were added.
func (x *selectorIndex[T]) lookup(l labels, namespaces ...string) []T {
	var found []int
	for _, ns := range namespaces {
		found = append(found, x.unkeyed[ns]...)
		for _, key := range x.keys[ns] {
			if value, has := l.known[key]; has {
				found = append(found, x.byValue[labelValue{labelKey{ns, key}, value}]...)
			} else if l.mayHave(key) {
				found = append(found, x.byKey[labelKey{ns, key}]...)
			}
		}
	}
	slices.Sort(found)
	var out []T
	for _, i := range slices.Compact(found) {
		out = append(out, x.items[i])
	}
	return out
}

// podIndex finds the pods that a selector or an identity may match.
type podIndex struct {
	inNamespace map[string][]*pod
	named       map[string][]*pod // by the name in the pod's identity
	withLabel   map[labelValue][]*pod
	unsure      map[labelKey][]*pod // a cache of the pods that may have a label with an unknown value
}

func newPodIndex(pods []*pod) *podIndex {
	x := &podIndex{inNamespace: map[string][]*pod{}, named: map[string][]*pod{}, withLabel: map[labelValue][]*pod{}, unsure: map[labelKey][]*pod{}}
	for _, p := range pods {
		x.add(p)
	}
	return x
}

func (x *podIndex) add(p *pod) {
	x.inNamespace[p.namespace] = append(x.inNamespace[p.namespace], p)
	x.named[p.identity.Name] = append(x.named[p.identity.Name], p)
	x.addLabels(p, p.labels.known)
}

// addLabels records that p has the given labels.
func (x *podIndex) addLabels(p *pod, known map[string]string) {
	for key, value := range known {
		k := labelValue{labelKey{p.namespace, key}, value}
		x.withLabel[k] = append(x.withLabel[k], p)
	}
	clear(x.unsure)
}

// candidates returns the pods in a namespace that s may select. If certain is true, the result may omit the pods
// for which the input does not determine the outcome.
func (x *podIndex) candidates(namespace string, s selector, certain bool) []*pod {
	r, ok := rarest(namespace, s, x.withLabel)
	if !ok {
		return x.inNamespace[namespace]
	}
	var out []*pod
	k := labelKey{namespace, r.key}
	for _, value := range r.values {
		out = append(out, x.withLabel[labelValue{k, value}]...)
	}
	if certain {
		return out
	}
	if _, cached := x.unsure[k]; !cached {
		x.unsure[k] = filter(x.inNamespace[namespace], func(p *pod) bool {
			_, has := p.labels.known[r.key]
			return !has && p.labels.mayHave(r.key)
		})
	}
	return append(out, x.unsure[k]...)
}
