package plan

import (
	"fmt"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// maxInLine is the maximum number of workloads that a line names.
const maxInLine = 12

// RerouteLines describes the calls that reach a different destination. The quote parameter formats text from the
// spec.
func (p *Plan) RerouteLines(quote func(string) string) (out []string) {
	for _, r := range p.Rerouted {
		from := ""
		if r.Callers != nil {
			from = " from " + quote(phrase.List(r.Callers, maxInLine))
		}
		out = append(out, fmt.Sprintf("Calls%s to %s go to %s instead of %s.", from, quote(r.Called), quote(r.After), quote(r.Before)))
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
