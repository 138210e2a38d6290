package plan

import (
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// CredentialChange describes how a change affects the use of one Credential.
type CredentialChange struct {
	Credential string   `json:"credential"`
	Gained     []string `json:"gained,omitempty"` // workloads that can now send requests with the credential
	Lost       []string `json:"lost,omitempty"`   // workloads that no longer can
	// NewHolders lists the workloads and gateways whose proxies now receive the value.
	NewHolders []string `json:"newHolders,omitempty"`
}

// credentialChanges returns the Credentials whose users or holders differ between two specs at the given time.
func credentialChanges(before, after *policy.Index, at time.Time) []CredentialChange {
	var refs []spec.Ref
	for _, ix := range []*policy.Index{before, after} {
		ix.Credentials(func(c *policy.Credential) bool {
			refs = append(refs, c.Ref)
			return true
		})
	}
	slices.SortFunc(refs, spec.Ref.Compare)
	out := []CredentialChange{}
	for _, ref := range slices.Compact(refs) {
		were, are := before.CredentialUsers(ref, at), after.CredentialUsers(ref, at)
		c := CredentialChange{
			Credential: ref.String(), Gained: onlyIn(are, were), Lost: onlyIn(were, are),
			NewHolders: onlyIn(after.CredentialHolders(ref, at), before.CredentialHolders(ref, at)),
		}
		if len(c.Gained)+len(c.Lost)+len(c.NewHolders) > 0 {
			out = append(out, c)
		}
	}
	return out
}

// onlyIn returns the names in the first sorted list that the second sorted list lacks.
func onlyIn(list, other []spec.Ref) (out []string) {
	for _, ref := range list {
		if _, found := slices.BinarySearchFunc(other, ref, spec.Ref.Compare); !found {
			out = append(out, ref.String())
		}
	}
	return out
}

// CredentialLines describes who gains or loses the use of a credential. The quote parameter formats text from the
// spec.
func (p *Plan) CredentialLines(quote func(string) string) (out []string) {
	for _, c := range p.Credentials {
		add := func(format string, who []string) {
			if who != nil {
				out = append(out, fmt.Sprintf(format, quote(phrase.List(who, maxInLine)), quote(c.Credential)))
			}
		}
		add("%s can now use the credential %s.", c.Gained)
		add("The proxies of %s now receive the value of %s.", c.NewHolders)
		add("%s can no longer use the credential %s.", c.Lost)
	}
	return out
}
