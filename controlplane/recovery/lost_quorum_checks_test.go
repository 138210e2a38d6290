package recovery

import (
	"errors"
	"strings"
	"testing"
)

// TestSurvivors checks which server a cluster may be recovered from, and the reasons for rejecting a server.
func TestSurvivors(t *testing.T) {
	at := func(id string, term, index uint64) Survivor {
		return Survivor{Server: id, Voter: true, LastTerm: term, LastIndex: index, From: id + ".json"}
	}
	three := map[string]bool{"a": true, "b": true, "c": true}
	five := map[string]bool{"a": true, "b": true, "c": true, "d": true, "e": true}
	replica := func(s Survivor) Survivor { s.Voter = false; return s }
	for name, tt := range map[string]struct {
		r    assessment
		want []string // substrings of the error, or nil for no error
	}{
		"the only survivor of three": {assessment{self: at("a", 2, 7), members: three, lost: []string{"b", "c"}}, nil},
		"two servers are unaccounted for": {
			assessment{self: at("a", 2, 7), members: three, unreachable: map[string]string{"c": "10.0.0.3:7402: refused"}},
			[]string{"server b did not provide a report", "server c did not provide a report", "10.0.0.3:7402: refused", "--lost c"},
		},
		"one server is unaccounted for":              {assessment{self: at("a", 2, 7), members: three, lost: []string{"b"}}, []string{"server c did not provide a report"}},
		"two of five, and this one has more entries": {assessment{self: at("b", 3, 5), members: five, survivors: []Survivor{at("a", 2, 9)}, lost: []string{"c", "d", "e"}}, nil},
		"the other one has a later term": {
			assessment{self: at("a", 2, 9), members: five, survivors: []Survivor{at("b", 3, 5)}, lost: []string{"c", "d", "e"}},
			[]string{"server b (b.json) has entries that this server lacks", "5 in term 3, and this server's last entry is 9 in term 2", "Recover that server"},
		},
		"the other one has one more entry": {
			assessment{self: at("a", 2, 9), members: five, survivors: []Survivor{at("b", 2, 10)}, lost: []string{"c", "d", "e"}},
			[]string{"server b (b.json) has entries"},
		},
		"equal, and this one takes precedence": {assessment{self: at("a", 2, 9), members: five, survivors: []Survivor{at("b", 2, 9)}, lost: []string{"c", "d", "e"}}, nil},
		"equal, and the other one takes precedence": {
			assessment{self: at("b", 2, 9), members: five, survivors: []Survivor{at("a", 2, 9)}, lost: []string{"c", "d", "e"}},
			[]string{"server a (a.json) has the same entries as this server and wins the tie"},
		},
		"equal, and the other one is a replica": {
			assessment{self: at("b", 2, 9), members: map[string]bool{"a": false, "b": true, "c": true, "d": true}, survivors: []Survivor{replica(at("a", 2, 9))}, lost: []string{"c", "d"}}, nil,
		},
		"a replica has more entries": {
			assessment{self: at("b", 2, 9), members: map[string]bool{"a": false, "b": true, "c": true, "d": true}, survivors: []Survivor{replica(at("a", 2, 10))}, lost: []string{"c", "d"}},
			[]string{"server a (a.json) has entries"},
		},
		"a replica continues": {assessment{self: replica(at("a", 2, 9)), members: map[string]bool{"a": false, "b": true}, lost: []string{"b"}}, nil},
		"two of three are a quorum": {
			assessment{self: at("a", 2, 9), members: three, survivors: []Survivor{at("b", 2, 9)}, lost: []string{"c"}},
			[]string{"2 of 3 voters are available, which is a quorum"},
		},
		"a cluster of one":                        {assessment{self: at("a", 2, 9), members: map[string]bool{"a": true}}, []string{"1 of 1 voters"}},
		"half of four is no quorum":               {assessment{self: at("a", 2, 9), members: map[string]bool{"a": true, "b": true, "c": true, "d": true}, survivors: []Survivor{at("b", 1, 9)}, lost: []string{"c", "d"}}, nil},
		"there is a leader":                       {assessment{self: at("a", 2, 9), members: five, survivors: []Survivor{{Server: "b", Leader: "c", From: "x:1"}}, lost: []string{"c", "d", "e"}}, []string{"server b (x:1) is in contact with leader c"}},
		"a server that reported is declared lost": {assessment{self: at("a", 2, 9), members: five, survivors: []Survivor{at("b", 2, 9)}, lost: []string{"b", "c", "d", "e"}}, []string{"--lost b: the server is not lost"}},
		"this server is declared lost":            {assessment{self: at("a", 2, 9), members: three, lost: []string{"a", "b", "c"}}, []string{"--lost a: the server that runs the recovery cannot be marked as lost"}},
		"an unknown server is declared lost": {
			assessment{self: at("a", 2, 9), members: three, lost: []string{"b", "c", "x"}},
			[]string{"--lost x: no such member; the other members are b, c"},
		},
		"a report of a server that is no member": {
			assessment{self: at("a", 2, 9), members: three, survivors: []Survivor{at("x", 1, 1)}, lost: []string{"b", "c"}},
			[]string{"server x (x.json) is not a member"},
		},
	} {
		err := tt.r.check()
		if len(tt.want) == 0 {
			if err != nil {
				t.Errorf("%s: %v", name, err)
			}
			continue
		}
		if !errors.Is(err, ErrRecover) {
			t.Errorf("%s: %v", name, err)
			continue
		}
		for _, w := range tt.want {
			if !strings.Contains(err.Error(), w) {
				t.Errorf("%s: %q is not in\n%v", name, w, err)
			}
		}
	}
}
