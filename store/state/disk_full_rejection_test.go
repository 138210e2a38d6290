package state

import (
	"testing"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// TestGrows checks that Grows is true only for entries that add something, and false for Blocks and removals.
func TestGrows(t *testing.T) {
	put := func(kinds ...string) *logv1.Entry {
		a := &logv1.Apply{Deletes: []*logv1.Key{{Kind: "Grant"}}}
		for _, k := range kinds {
			a.Puts = append(a.Puts, &logv1.Put{Key: &logv1.Key{Kind: k}})
		}
		return &logv1.Entry{Op: &logv1.Entry_Apply{Apply: a}}
	}
	for name, c := range map[string]struct {
		e    *logv1.Entry
		want bool
	}{
		"a grant":                   {put("Grant"), true},
		"a block":                   {put("Block", "Block"), false},
		"a block and a grant":       {put("Block", "Grant"), true},
		"only deletes":              {put(), false},
		"a proposal":                {&logv1.Entry{Op: &logv1.Entry_Propose{Propose: &logv1.Propose{}}}, true},
		"the end of a proposal":     {&logv1.Entry{Op: &logv1.Entry_Propose{Propose: &logv1.Propose{End: true}}}, false},
		"a token":                   {&logv1.Entry{Op: &logv1.Entry_PutToken{}}, true},
		"a deleted token":           {&logv1.Entry{Op: &logv1.Entry_DeleteToken{}}, false},
		"an enrolment":              {&logv1.Entry{Op: &logv1.Entry_Redeem{}}, true},
		"a deregistered instance":   {&logv1.Entry{Op: &logv1.Entry_Deregister{}}, false},
		"an admin":                  {&logv1.Entry{Op: &logv1.Entry_PutAdmin{}}, true},
		"a deleted admin":           {&logv1.Entry{Op: &logv1.Entry_DeleteAdmin{}}, false},
		"the addresses of a server": {&logv1.Entry{Op: &logv1.Entry_PutServer{}}, false},
		"a deleted server":          {&logv1.Entry{Op: &logv1.Entry_DeleteServer{}}, false},
		"a zone":                    {&logv1.Entry{Op: &logv1.Entry_Place{}}, false},
		"withdrawn endpoints":       {&logv1.Entry{Op: &logv1.Entry_Endpoints{}}, false},
	} {
		if got := Grows(c.e); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
