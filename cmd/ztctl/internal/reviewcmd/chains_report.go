package reviewcmd

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficlog"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// maxChainHops limits the hops that are printed for one chain, because the output for a line of workloads would
// otherwise grow with the square of its length. The omitted hops lead to a party that has its own row.
const maxChainHops = 16

// The values of grantUsage.Usage.
const (
	usageUsed        = "used"
	usageUnused      = "unused"
	usageMaybeUnused = "maybe-unused" // no record shows a use, but the records are inconclusive
	usageUnknown     = "unknown"
)

// chainReport is the output of what-can and who-can with --hops.
type chainReport struct {
	From    string        `json:"from,omitempty"`
	Gateway string        `json:"gateway,omitempty"` // the only gateway at which anonymous callers start
	To      string        `json:"to,omitempty"`
	Chains  []chainRow    `json:"chains"`
	Grants  []*grantUsage `json:"grants"` // the grants in the chains, sorted

	Beyond       int      `json:"beyond,omitempty"` // the number of parties that --hops excludes
	Blocks       []string `json:"blocks,omitempty"`
	NonMeshPorts []string `json:"nonMeshPorts,omitempty"`
	Hint         string   `json:"hint,omitempty"`

	UsageUnknown string              `json:"usageUnknown,omitempty"` // why no recorded requests were read
	Read         *trafficlog.Summary `json:"read,omitempty"`

	documents []*chainHop // each hop that a grant or an Exception allows
}

type chainRow struct {
	Name        string      `json:"name"`
	Kind        string      `json:"kind"`
	Length      int         `json:"length"`
	Needs       []string    `json:"needs"`
	Hops        []*chainHop `json:"hops"`
	OmittedHops int         `json:"omittedHops,omitempty"`
}

type chainHop struct {
	From       string   `json:"from"`
	To         string   `json:"to"`
	Port       string   `json:"port,omitempty"`
	Grant      string   `json:"grant,omitempty"`
	Usage      hopUsage `json:"usage,omitzero"`
	Exception  string   `json:"exception,omitempty"`
	Gateway    string   `json:"gateway,omitempty"`
	Hosts      []string `json:"hosts,omitempty"`
	Requests   string   `json:"requests,omitempty"`
	Conditions []string `json:"conditions,omitempty"`
	Needs      []string `json:"needs"`

	toCredential bool
	visitors     bool
	reason       string // see ztv1.Access
}

// hopUsage encodes the usage of a hop's grant, which is determined after the hops.
type hopUsage struct{ *grantUsage }

func (u hopUsage) MarshalJSON() ([]byte, error) { return json.Marshal(u.Usage) }

type grantUsage struct {
	Grant  string   `json:"grant"`
	Usage  string   `json:"usage"`
	Doubts []string `json:"doubts,omitempty"`

	ref spec.Ref
}

// setChains adds every chain of the parties whose shortest chain is within the limit. The limit must not hide a longer
// chain that needs less.
func (r *chainReport) setChains(found *policy.Chains, limit int) {
	r.Chains, r.Grants, r.Hint = []chainRow{}, []*grantUsage{}, found.Hint
	for _, b := range found.Blocks {
		r.Blocks = append(r.Blocks, b.String())
	}
	grants, hops := map[spec.Ref]*grantUsage{}, map[policy.Hop]*chainHop{}
	within := false
	for i, c := range found.Chains {
		if i == 0 || c.Party != found.Chains[i-1].Party {
			if within = c.Length <= limit; !within {
				r.Beyond++
			}
		}
		if !within {
			continue
		}
		listed, omitted := c.Hops(maxChainHops)
		row := chainRow{Name: c.Party.Name, Kind: c.Party.Kind, Length: c.Length, Needs: c.Needs.Names(), OmittedHops: omitted}
		for _, h := range listed {
			if hops[h] == nil {
				hops[h] = r.newHop(h, grants)
			}
			row.Hops = append(row.Hops, hops[h])
		}
		r.Chains = append(r.Chains, row)
	}
	slices.SortFunc(r.Grants, func(a, b *grantUsage) int { return a.ref.Compare(b.ref) })
}

func (r *chainReport) newHop(h policy.Hop, grants map[spec.Ref]*grantUsage) *chainHop {
	name := func(ref spec.Ref) string {
		if ref == (spec.Ref{}) {
			return ""
		}
		return ref.String()
	}
	out := &chainHop{
		From: h.From.Name, To: h.To.Name, Grant: name(h.Grant), Exception: name(h.Exception), Gateway: name(h.Gateway), Needs: h.Needs.Names(),
		toCredential: h.To.Kind == policy.PartyCredential, visitors: h.From.Kind == policy.PartyAnonymous, reason: h.Access.GetReason(),
	}
	if out.toCredential {
		out.To = credentialPrefix + out.To
	}
	if by := h.Access; by != nil {
		out.Port, out.Hosts, out.Requests, out.Conditions = by.Port, by.Hosts, cmp.Or(requestsText(by), "all"), by.Conditions
		r.documents = append(r.documents, out)
	}
	if out.Grant != "" {
		if grants[h.Grant] == nil {
			grants[h.Grant] = &grantUsage{Grant: out.Grant, Usage: usageUnknown, ref: h.Grant}
			r.Grants = append(r.Grants, grants[h.Grant])
		}
		out.Usage = hopUsage{grants[h.Grant]}
	}
	return out
}

// text formats a chain like "shop/web -[shop/reads, token]-> shop/orders". The parameter is true for who-can.
func (c chainRow) text(backward bool) string {
	words := []string{c.Hops[0].From}
	for _, h := range c.Hops {
		words = append(words, "-["+strings.Join(h.marks(), ", ")+"]->", h.To)
	}
	switch {
	case c.OmittedHops == 0:
	case backward:
		words = append(words, fmt.Sprintf("(and %d more)", c.OmittedHops))
	default:
		words = slices.Insert(words, 0, fmt.Sprintf("(after %d more)", c.OmittedHops))
	}
	return strings.Join(words, " ")
}

// marks returns what allows the hop, followed by its needs and by its usage if the grant may be unused.
func (h *chainHop) marks() []string {
	var by string
	switch {
	case h.toCredential && h.Gateway != "":
		return []string{"use only"}
	case h.toCredential:
		return []string{"value"}
	case h.Exception != "":
		by = "exception " + h.Exception
	case h.Grant == "":
		by = "forwards"
	case h.visitors:
		by = h.Grant + " at " + h.Hosts[0]
	case h.Gateway != "":
		by = h.Grant + " via " + h.Gateway
	default:
		by = h.Grant
	}
	marks := append([]string{by}, h.Needs...)
	if g := h.Usage.grantUsage; g != nil && (g.Usage == usageUnused || g.Usage == usageMaybeUnused) {
		marks = append(marks, g.Usage)
	}
	return marks
}
