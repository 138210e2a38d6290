package quota

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// MaxEntries returns the limit on Usage.Entries, given a namespace's quotas. The limit keeps the servers from compiling Grants
// only to find that they exceed the Memory quota.
func MaxEntries(limits Amounts) int64 {
	const perMiB = 4096
	return max(perMiB*max(limits[Memory], int64(resources[Memory].byDefault)), (callerWeight+1)*limits[Pairs])
}

// callerWeight is what a listed caller adds to Usage.Entries, because the servers index each of them.
const callerWeight = 3

// entriesOf returns what a Grant adds to Usage.Entries for each port, apart from the members of Segments. The values of
// conditions count an eighth, because the compiler does not copy them.
func entriesOf(g *ztv1.Grant) int64 {
	from, to := g.GetFrom(), g.GetTo()
	n := callerWeight*(len(from.GetWorkloads())+len(from.GetNamespaces())+len(from.GetSpiffeIds())+len(from.GetGateways())) +
		len(to.GetPaths()) + len(to.GetUserPaths()) + len(to.GetMethods()) + len(g.GetWhen().GetSourceCidrs()) + len(g.GetWhen().GetWindows())
	for _, e := range to.GetExcept() {
		n += len(e.GetPaths()) + len(e.GetMethods())
	}
	values := len(from.GetUsers().GetSubjects()) + len(g.GetWhen().GetCel())
	for _, lists := range [...]map[string]*ztv1.Strings{from.GetUsers().GetClaims(), g.GetWhen().GetHeaders()} {
		for _, list := range lists {
			values += len(list.GetValues())
		}
	}
	return int64(n + values/8)
}

// segmentEntries returns the number of callers that a Segment stands for in a rule.
func segmentEntries(s *ztv1.Segment) int64 {
	return int64(len(s.GetWorkloads()) + len(s.GetNamespaces()))
}

// MaxMemberships returns the limit on Usage.Memberships, given a namespace's quotas. The time to compile a caller grows with the
// square of that number.
func MaxMemberships(limits Amounts) int64 {
	return max(limits[Memory], int64(resources[Memory].byDefault))
}

// MaxBlocked limits the result of Blocked for the Blocks in a namespace's files, and again for those that "ztctl block" creates.
// Every port that a Block applies to has a copy of its lists. The "mesh" namespace has no limit.
const MaxBlocked = 10_000

// Blocked returns the number of callers and users that a Block lists, and at least 1. It returns 0 for any other document.
func Blocked(d *spec.Document) int64 {
	b := d.GetBlock()
	if b == nil {
		return 0
	}
	return int64(max(1, len(b.GetWorkloads())+len(b.GetNamespaces())+len(b.GetSpiffeIds())+len(b.GetTrustDomains())+len(b.GetUsers().GetSubjects())+len(b.GetInstances())))
}

// LongestLists describes the lists that make a document expensive, as in "spec.from.workloads (256) × spec.to.paths (16)". It
// returns "" if no list has several elements.
func LongestLists(d *spec.Document) string {
	const maxNamed = 4
	lengths := map[string]int{}
	if m := d.ProtoReflect(); m.WhichOneof(m.Descriptor().Oneofs().ByName("spec")) != nil {
		measureLists(m.Get(m.WhichOneof(m.Descriptor().Oneofs().ByName("spec"))).Message(), "spec", lengths)
	}
	var named []string
	for _, path := range slices.SortedFunc(maps.Keys(lengths), func(a, b string) int { return cmp.Or(lengths[b]-lengths[a], cmp.Compare(a, b)) }) {
		if lengths[path] > 1 && len(named) < maxNamed {
			named = append(named, fmt.Sprintf("%s (%d)", path, lengths[path]))
		}
	}
	return strings.Join(named, " × ")
}

// measureLists records the greatest length of each list and map in a message.
func measureLists(m protoreflect.Message, path string, lengths map[string]int) {
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		at := path + "." + f.JSONName()
		switch {
		case f.IsMap():
			lengths[at] = max(lengths[at], v.Map().Len())
			v.Map().Range(func(_ protoreflect.MapKey, value protoreflect.Value) bool {
				if values, ok := value.Interface().(protoreflect.Message); ok {
					if list, ok := values.Interface().(*ztv1.Strings); ok {
						lengths[at+".*"] = max(lengths[at+".*"], len(list.GetValues()))
					}
				}
				return true
			})
		case f.IsList():
			lengths[at] = max(lengths[at], v.List().Len())
			for i := 0; f.Message() != nil && i < v.List().Len(); i++ {
				measureLists(v.List().Get(i).Message(), at, lengths)
			}
		case f.Message() != nil:
			measureLists(v.Message(), at, lengths)
		}
		return true
	})
}
