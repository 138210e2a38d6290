package apply

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/store/state"
)

// formatOf returns the log format that cluster members must support in order to read the documents. It
// returns an error if a document uses a field that some member's version does not support.
func (a *Applier) formatOf(puts []put) (format uint32, err error) {
	var problems spec.Problems
	for _, d := range puts {
		needs, path := d.Format()
		if path == "" {
			continue
		}
		format = max(format, needs)
		var old *state.FormatError
		switch err := a.cfg.Readable(state.FieldsOf(needs)); {
		case errors.As(err, &old):
			problems = append(problems, problemAt(d.Document, path, spec.CodeNewField,
				fmt.Sprintf("server %s (%s) does not support this field", old.Server, cmp.Or(old.Version, "unknown version")),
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
