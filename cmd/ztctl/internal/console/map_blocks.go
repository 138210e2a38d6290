package console

import (
	"reflect"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// addBlocks records the Blocks of a service under the service's node, or under a group that contains the service.
func (a *access) addBlocks(node string, blocks []policy.Block) {
	if slices.ContainsFunc(a.blocks[node], func(other []policy.Block) bool { return reflect.DeepEqual(other, blocks) }) {
		return
	}
	a.blocks[node] = append(a.blocks[node], blocks)
	for _, b := range blocks {
		if !slices.ContainsFunc(a.effects, func(other policy.Block) bool { return other.Name == b.Name && reflect.DeepEqual(other, b) }) {
			a.effects = append(a.effects, b)
		}
	}
}

// listsCallers reports whether a Block's callers include some of a node's callers, and whether they include all of them.
func listsCallers(c *policy.Callers, id string) (some, all bool) {
	namespace := namespaceOf(id)
	switch domain, foreign := strings.CutPrefix(id, spiffePrefix); {
	case c == nil:
	case foreign:
		all = slices.Contains(c.Domains, domain)
	case id == meshNode:
		some, all = len(c.Namespaces)+len(c.Workloads) > 0, c.Any
	case namespace != "":
		all = c.Any || slices.Contains(c.Namespaces, namespace)
		for _, w := range c.Workloads {
			if w.Namespace == namespace {
				some, all = some || isGroup(id), all || w.Name == id[len(namespace)+1:]
			}
		}
	}
	return some || all, all
}

func deniesEveryone(b policy.Block) bool { return b.Callers == nil && b.Users == nil }

// blocksOn returns the Blocks that deny any of the calls that grants allow between pairs of nodes. It also reports
// whether the Blocks deny all of those calls.
func (s *snapshot) blocksOn(grants []string, pairs ...pair) (blocks []*consolev1.ActiveBlock, all bool) {
	var names []spec.Ref
	all = true
	for _, p := range pairs {
		for _, list := range s.access.blocks[p.service] {
			found, every := s.matchBlocks(list, p, grants)
			names, all = append(names, found...), all && every
		}
	}
	return s.describeBlocks(names), all && names != nil
}

// matchBlocks is like blocksOn, for the Blocks of one service.
func (s *snapshot) matchBlocks(list []policy.Block, p pair, grants []string) (names []spec.Ref, all bool) {
	var ids []string // the granted identities of another trust domain that no Block lists
	for _, service := range s.access.withGroups(p.service) {
		ids = append(ids, s.access.foreign[pair{p.caller, service}]...)
	}
	subjects := map[string][]string{} // the blocked users, by provider
	for _, b := range list {
		some, every := listsCallers(b.Callers, p.caller)
		switch {
		case deniesEveryone(b):
			some, every = true, true
		case b.Users != nil:
			subjects[b.Users.Provider] = append(subjects[b.Users.Provider], b.Users.Subjects...)
			some = slices.ContainsFunc(grants, func(grant string) bool {
				provider, listed := s.usersOf(p, grant)
				return provider == b.Users.Provider && (listed == nil || slices.ContainsFunc(listed, among(b.Users.Subjects)))
			})
		case slices.ContainsFunc(ids, among(b.Callers.IDs)):
			ids = slices.DeleteFunc(ids, among(b.Callers.IDs))
			some, every = true, every || len(ids) == 0
		}
		if all = all || every; some {
			names = append(names, b.Name)
		}
	}
	if all || len(subjects) == 0 || len(grants) == 0 {
		return names, all
	}
	return names, !slices.ContainsFunc(grants, func(grant string) bool {
		provider, listed := s.usersOf(p, grant)
		return listed == nil || slices.ContainsFunc(listed, func(subject string) bool { return !slices.Contains(subjects[provider], subject) })
	})
}

// among returns a function that reports whether a list contains its argument.
func among(list []string) func(string) bool {
	return func(s string) bool { return slices.Contains(list, s) }
}

// usersOf returns the provider of the users that one of an edge's grants requires, and the subjects that it lists.
func (s *snapshot) usersOf(p pair, grant string) (provider string, subjects []string) {
	d := s.document(kindOf(p), grant)
	if d == nil {
		return "", nil
	}
	if u := d.GetGrant().GetFrom().GetUsers(); u != nil {
		return u.Provider, u.Subjects
	}
	service, _ := spec.ParseRef(p.service, "")
	return s.index.Settings(service).RequireUser, nil
}

// blocksOfNode returns the Blocks that name a node as a caller or as a service. It also reports whether a Block
// denies all calls from the node, and whether a Block denies all calls to it.
func (s *snapshot) blocksOfNode(id string) (blocks []*consolev1.ActiveBlock, from, to bool) {
	var names []spec.Ref
	hasServices := func(b policy.Block) bool {
		return len(s.document(spec.KindBlock, b.Name.String()).GetBlock().GetServices()) > 0
	}
	for _, b := range s.access.effects {
		if _, all := listsCallers(b.Callers, id); all && !s.access.external[id] {
			names, from = append(names, b.Name), from || !hasServices(b)
		}
	}
	if len(s.access.effects) > 0 && namespaceOf(id) != "" && !isGroup(id) {
		members, closed := s.nodesOfService(id), 0
		for _, member := range members {
			list := slices.Concat(s.access.blocks[member]...)
			if slices.ContainsFunc(list, deniesEveryone) {
				closed++
			}
			for _, b := range list {
				if deniesEveryone(b) || hasServices(b) {
					names = append(names, b.Name)
				}
			}
		}
		to = closed == len(members)
	}
	return s.describeBlocks(names), from, to
}

func (s *snapshot) describeBlocks(names []spec.Ref) (out []*consolev1.ActiveBlock) {
	slices.SortFunc(names, spec.Ref.Compare)
	for _, name := range slices.Compact(names) {
		b := s.document(spec.KindBlock, name.String()).GetBlock()
		out = append(out, &consolev1.ActiveBlock{Name: name.String(), Rule: spec.DescribeBlock(b, name.Namespace), Reason: b.GetReason(), Until: b.GetUntil()})
	}
	return out
}
