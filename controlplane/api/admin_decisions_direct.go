package api

import (
	"net/netip"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// directCallers names the callers in the records of inbound direct connections. Such a record has only an address. If
// the host at that address has joined the mesh, its next connection needs a Grant instead of an Exception. The host may
// join after the record was written, so the caller is determined when the record is read.
type directCallers struct {
	index   *policy.Index
	sources view.Sources
	send    func([]*ztv1.DecisionRecord) error

	reported map[directCall]bool    // the calls that the callers' own agents have reported
	shared   []*ztv1.DecisionRecord // the records whose address has several workloads, which wait for reported
}

type directCall struct{ caller, service, port string }

func newDirectCallers(st *state.State, ix *policy.Index, send func([]*ztv1.DecisionRecord) error) *directCallers {
	return &directCallers{index: ix, sources: view.NewSources(st, ix), send: send, reported: map[directCall]bool{}}
}

// add passes records on, except for those that must wait for finish.
func (d *directCallers) add(records []*ztv1.DecisionRecord) error {
	return d.send(slices.DeleteFunc(records, func(r *ztv1.DecisionRecord) bool {
		if !r.Direct || r.Dialed != nil {
			return false
		}
		if !r.Tcp {
			// A client that does not know the direct field would skip a record without a request, and suggest closing the
			// port. It leaves the Grant of a truncated record unchanged.
			r.Method, r.Path, r.Truncated = "*", "/**", true
		}
		if r.ByCaller {
			d.reported[directCall{r.Caller, r.Service, r.Port}] = true
			return false
		}
		callers := d.candidates(r)
		if len(callers) > 1 {
			d.shared = append(d.shared, r)
		} else if len(callers) == 1 {
			r.Caller, r.Plaintext = callers[0], false
		}
		return len(callers) > 1
	}))
}

// finish sends the records whose address has several workloads, once for each workload that may be the caller.
func (d *directCallers) finish() error {
	const perMessage = 256
	for some := range slices.Chunk(d.shared, perMessage) {
		var out []*ztv1.DecisionRecord
		for _, r := range some {
			service, _ := spec.ParseRef(r.Service, "")
			callers := preferring(d.candidates(r), func(id string) bool { return d.reported[directCall{id, r.Service, r.Port}] })
			for _, id := range preferring(callers, func(id string) bool { return len(d.index.RulesFor(id, service, r.Port)) > 0 }) {
				named := proto.CloneOf(r)
				named.Caller, named.Plaintext = id, false
				out = append(out, named)
			}
		}
		if err := d.send(out); err != nil {
			return err
		}
	}
	return nil
}

// candidates returns the SPIFFE IDs of the workloads that may have opened the connections of a record.
func (d *directCallers) candidates(r *ztv1.DecisionRecord) (ids []string) {
	service, _ := spec.ParseRef(r.Service, "")
	source, _ := netip.ParseAddr(r.Source)
	instances := d.sources(service, source)
	for _, w := range d.index.JoinedAt(service, source, instances) {
		ids = append(ids, policy.ID(d.index.TrustDomain(), w))
	}
	if ids != nil || reason.Parse(r.Reason).Kind != reason.Grant {
		return ids
	}
	// The instance is disconnected or does not intercept. Its Grant matters unless an Exception covers the address too.
	request := policy.Request{Service: service, Port: r.Port, Source: source, Time: r.Last.AsTime()}
	if d.index.DecideDirect(request).Allowed {
		return nil
	}
	for _, i := range instances {
		if id := policy.ID(d.index.TrustDomain(), i.Workload); d.index.MayBeCaller(i, service) && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}

// preferring returns the elements that satisfy a condition, or all elements if none does.
func preferring(all []string, condition func(string) bool) []string {
	if some := slices.DeleteFunc(slices.Clone(all), func(s string) bool { return !condition(s) }); len(some) > 0 {
		return some
	}
	return all
}
