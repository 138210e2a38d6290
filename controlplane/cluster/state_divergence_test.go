package cluster

import (
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/store/state"
)

// TestHashRule checks which servers are found to have diverged.
func TestHashRule(t *testing.T) {
	const at = 64
	x, y, z := state.Hash{1}, state.Hash{2}, state.Hash{3}
	voter := func(id string, h ...state.Hash) serverHashes {
		s := serverHashes{id: id, voter: true, byIndex: map[uint64]state.Hash{}}
		for _, v := range h {
			s.byIndex[at] = v
		}
		return s
	}
	replica := func(s serverHashes) serverHashes { s.voter = false; return s }
	for name, tt := range map[string]struct {
		servers []serverHashes
		voters  int
		right   state.Hash
		wrong   []string
		split   []string
	}{
		"all agree":                                    {[]serverHashes{voter("a", x), voter("b", x), voter("c", x)}, 3, x, nil, nil},
		"one of three is wrong":                        {[]serverHashes{voter("a", x), voter("b", y), voter("c", x)}, 3, x, []string{"b"}, nil},
		"two agree, and one is silent":                 {[]serverHashes{voter("a", x), voter("b", x)}, 3, x, nil, nil},
		"two differ, and one is silent":                {[]serverHashes{voter("a", y), voter("b", x)}, 3, state.Hash{}, nil, []string{"a", "b"}},
		"two differ, and one is behind":                {[]serverHashes{voter("a", y), voter("b", x), voter("c")}, 3, state.Hash{}, nil, []string{"a", "b"}},
		"only one has reported":                        {[]serverHashes{voter("a", x)}, 3, state.Hash{}, nil, nil},
		"two of two differ":                            {[]serverHashes{voter("a", y), voter("b", x)}, 2, state.Hash{}, nil, []string{"a", "b"}},
		"three of three differ":                        {[]serverHashes{voter("a", x), voter("b", y), voter("c", z)}, 3, state.Hash{}, nil, []string{"a", "b", "c"}},
		"two against two":                              {[]serverHashes{voter("a", x), voter("b", x), voter("c", y), voter("d", y)}, 4, state.Hash{}, nil, []string{"a", "b", "c", "d"}},
		"two of five are wrong":                        {[]serverHashes{voter("a", y), voter("b", y), voter("c", x), voter("d", x), voter("e", x)}, 5, x, []string{"a", "b"}, nil},
		"three of five have reported, and one differs": {[]serverHashes{voter("a", y), voter("b", x), voter("c", x)}, 5, state.Hash{}, nil, []string{"a", "b", "c"}},
		"a replica is wrong":                           {[]serverHashes{voter("a", x), voter("b", x), replica(voter("r", y))}, 3, x, []string{"r"}, nil},
		"replicas do not count":                        {[]serverHashes{voter("a", x), replica(voter("r", y)), replica(voter("s", y))}, 1, x, []string{"r", "s"}, nil},
		"replicas, and most voters are silent":         {[]serverHashes{voter("a", x), replica(voter("r", y)), replica(voter("s", y))}, 3, state.Hash{}, nil, []string{"a", "r", "s"}},
		"alone":                                        {[]serverHashes{voter("a", x)}, 1, x, nil, nil},
		"no voters":                                    {[]serverHashes{replica(voter("r", x))}, 0, state.Hash{}, nil, nil},
	} {
		for range 2 {
			got := compareAt(tt.servers, tt.voters, at)
			if got.right != tt.right || !slices.Equal(got.wrong, tt.wrong) || !slices.Equal(got.split, tt.split) {
				t.Errorf("%s: %+v", name, got)
			}
			slices.Reverse(tt.servers) // the order makes no difference
		}
	}
	if all := compareAll("a", []serverHashes{voter("b", x), voter("a", y)}, 2); len(all) != 1 || all[0].index != at {
		t.Errorf("compareAll: %+v, want a result for index %d", all, at)
	}
	if all := compareAll("a", []serverHashes{voter("a", y)}, 1); len(all) != 0 {
		t.Errorf("compareAll of one server: %+v", all)
	}
}
