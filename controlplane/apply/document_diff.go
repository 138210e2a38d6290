package apply

import (
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// changes describes the documents that the plan changes, at the requested level of detail.
func (p *plan) changes(detail ztv1.Detail) []*ztv1.Change {
	out := make([]*ztv1.Change, len(p.changed))
	parallel.Chunks(len(out), chunk, func(from, to int) {
		for i := from; i < to; i++ {
			k := p.changed[i]
			before, _ := p.old.Document(k)
			after, _ := p.next.Document(k)
			out[i] = changeOf(k, before, after, detail)
		}
	})
	return out
}

// Changes describes the changes of a past revision, at the requested level of detail.
func Changes(changes []*logv1.Change, detail ztv1.Detail) ([]*ztv1.Change, error) {
	out := make([]*ztv1.Change, 0, len(changes))
	for _, c := range changes {
		k := view.KeyOf(c.GetKey())
		if n := nameOnly(k, len(c.GetBefore()) > 0, len(c.GetAfter()) > 0); !hasBody(detail, n.Action) {
			out = append(out, n)
			continue
		}
		before, err := decodeIfAny(c.GetBefore())
		if err != nil {
			return nil, err
		}
		after, err := decodeIfAny(c.GetAfter())
		if err != nil {
			return nil, err
		}
		out = append(out, changeOf(k, before, after, detail))
	}
	return out, nil
}

func decodeIfAny(b []byte) (*spec.Document, error) {
	if len(b) == 0 {
		return nil, nil
	}
	return spec.Decode(b)
}

// changeOf describes the change to one document. The old version is nil for an added document, and the new
// version is nil for a removed document.
func changeOf(k spec.Key, before, after *spec.Document, detail ztv1.Detail) *ztv1.Change {
	c := nameOnly(k, before != nil, after != nil)
	if !hasBody(detail, c.Action) {
		return c
	}
	if before != nil {
		c.Before = spec.YAML(before)
	}
	if after != nil {
		c.After = spec.YAML(after)
	}
	return c
}

// nameOnly describes the change to a document without including its text. The two flags indicate whether the
// document existed before the change and whether it exists afterward.
func nameOnly(k spec.Key, before, after bool) *ztv1.Change {
	c := &ztv1.Change{Action: "change", Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}
	switch {
	case !before:
		c.Action = "add"
	case !after:
		c.Action = "remove"
	}
	return c
}

// hasBody reports whether a change includes the document's text at the given level of detail.
func hasBody(detail ztv1.Detail, action string) bool {
	switch detail {
	case ztv1.Detail_DETAIL_NAMES:
		return false
	case ztv1.Detail_DETAIL_DIFFERENCES:
		return action == "change"
	default:
		return true
	}
}
