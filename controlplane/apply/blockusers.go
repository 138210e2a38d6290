package apply

import (
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/people"
)

// blockedAddresses returns a warning for each written Block that lists an email address where a sub claim belongs. It
// does not consult the logins, which the author may not be allowed to see.
func blockedAddresses(next *view.View, puts []put) (out spec.Problems) {
	for _, d := range puts {
		users := d.GetBlock().GetUsers()
		if p, ok := next.Index.Provider(users.GetProvider()); !ok || p.SubjectClaim != "" {
			continue
		}
		for i, subject := range users.GetSubjects() {
			if people.LooksLikeEmail(subject) {
				out = append(out, problemAt(d.Document, fmt.Sprintf("spec.users.subjects[%d]", i), spec.CodeBlockedAddress,
					fmt.Sprintf("%q looks like an email address, but a Block matches only the sub claim, so it may stop nobody", subject),
					"Unless the provider uses addresses as subjects, list the subject that \"ztctl session list\" shows."))
				break
			}
		}
	}
	return out
}
