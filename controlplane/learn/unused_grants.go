package learn

import (
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// Usage counts the recorded requests for each enforced grant. A request counts toward every grant that
// matches it, even though the proxy's record names only one grant.
type Usage struct {
	judge *Judge
	uses  map[spec.Ref]*Use
}

// Use describes how often a grant was used.
type Use struct {
	Grant    *spec.Document
	Requests uint64    // requests that the grant is known to match
	May      uint64    // requests that the grant matches only if they met conditions that were not recorded
	Last     time.Time // time of the most recent request counted in Requests
}

// NewUsage returns a Usage that has not seen any requests.
func NewUsage(j *Judge) *Usage {
	u := &Usage{judge: j, uses: map[spec.Ref]*Use{}}
	for ref, d := range j.grants {
		if d.GetGrant().GetMode() != modeShadow && !d.IsApproval() {
			u.uses[ref] = &Use{Grant: d}
		}
	}
	return u
}

const modeShadow = "shadow"

// Add counts a request toward the grants that match it.
func (u *Usage) Add(r traffic.Request) {
	if r.Verdict == traffic.Denied && !r.Foreign {
		return
	}
	certain := map[spec.Ref]bool{r.Grant: true} // the grant that the proxy named was used, even if the record is truncated
	o := u.judge.evaluate(r)
	facts := o.facts(r)
	for _, m := range o.matches {
		certain[m.rule.Grant] = certain[m.rule.Grant] || !r.Truncated && m.ways.given(facts).always()
	}
	for grant, is := range certain {
		switch use := u.uses[grant]; {
		case use == nil:
		case is:
			use.Requests += r.Count
			_, use.Last = traffic.Span(time.Time{}, use.Last, r)
		default:
			use.May += r.Count
		}
	}
}

// Uses returns the usage of every enforced grant, sorted by grant name.
func (u *Usage) Uses() []Use {
	var out []Use
	for _, ref := range slices.SortedFunc(maps.Keys(u.uses), spec.Ref.Compare) {
		out = append(out, *u.uses[ref])
	}
	return out
}
