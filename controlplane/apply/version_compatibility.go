package apply

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/store/state"
)

// formatOf returns the log format that cluster members must support in order to read the documents. It
// returns an error if a document uses a field that some member's version does not support.
func (a *Applier) formatOf(next *policy.Index, puts []put) (format uint32, err error) {
	var problems spec.Problems
	for _, d := range puts {
		needs, path := d.Format()
		if needs < externalUpgradesFormat && upgradesExternal(next, d.Document) {
			needs, path = externalUpgradesFormat, "spec.to.upgrades"
		}
		if needs < sharedHostsFormat && d.GetEdgeRoute() != nil && next.SharesHosts(d.Ref()) {
			needs, path = sharedHostsFormat, "spec.hosts"
		}
		if path == "" {
			continue
		}
		format = max(format, needs)
		var old *state.FormatError
		switch err := a.cfg.Readable(state.FieldsOf(needs)); {
		case errors.As(err, &old):
			what := "field"
			if path == "spec" {
				what = "kind"
			}
			problems = append(problems, problemAt(d.Document, path, spec.CodeNewField,
				fmt.Sprintf("server %s (%s) does not support this %s", old.Server, cmp.Or(old.Version, "unknown version"), what),
				"upgrade that server or remove it (see \"ztctl members\"), and then apply again"))
		case err != nil:
			return 0, err
		}
	}
	if len(problems) > 0 {
		return 0, apierr.Invalid(spec.Join(problems))
	}
	return format, nil
}

// sharedHostsFormat is the log format of the first release whose routes can share a host. An older server would serve the host
// with none of them.
const sharedHostsFormat = 6

// externalUpgradesFormat is the log format of the first release whose Grants can allow WebSockets to an external service.
// The proxies of an older server would deny them.
const externalUpgradesFormat = 6

// upgradesExternal reports whether a document is a Grant that allows upgrades to an external service.
func upgradesExternal(ix *policy.Index, d *spec.Document) bool {
	to := d.GetGrant().GetTo()
	return len(to.GetUpgrades()) > 0 && slices.ContainsFunc(to.GetServices(), func(name string) bool {
		ref, _ := spec.ParseRef(name, d.Ref().Namespace) // an invalid name matches no service
		_, external := ix.External(ref)
		return external
	})
}
