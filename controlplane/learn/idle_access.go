package learn

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// waitingFor returns the idle callers whose access through a document must be kept.
func (r Rollout) waitingFor(d *spec.Document) (out []IdleCaller) {
	for _, c := range r.Idle {
		if c.Kept && c.needs[d.Key()] {
			out = append(out, c)
		}
	}
	return out
}

// foreignCronJob stands for the CronJobs of other namespaces. It has the form of a CronJob's name, from which every release
// of ztctl concludes that an editor cannot check those CronJobs, and must keep their access.
const foreignCronJob = cronJob + " */* (in another namespace)"

// idleReason returns the reason of a document that is kept in a namespace. The namespace's editors can read it, so it
// names no object of another namespace, even if an admin runs the suggestion.
func idleReason(namespace string, callers []IdleCaller) string {
	var names []string
	for _, c := range callers {
		if name := c.nameIn(namespace); !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return spec.IdleReason + nameList(names)
}

// nameIn is like String, but hides the objects of other namespaces.
func (c IdleCaller) nameIn(namespace string) string {
	if c.Kind == IdleCronJobs && !strings.HasPrefix(cmp.Or(c.Workload, c.Source), namespace+"/") {
		return foreignCronJob
	}
	if c.monitors != nil {
		sources := slices.Clone(c.monitors)
		for i, source := range sources {
			if kind, name, _ := strings.Cut(source, " "); strings.Contains(name, "/") && !strings.HasPrefix(name, namespace+"/") {
				sources[i] = "a " + kind + " in another namespace"
			}
		}
		c.Source = listed(sortedSet(sources))
	}
	return c.String()
}

func callerNames(callers []IdleCaller) string {
	var names []string
	for _, c := range callers {
		names = append(names, c.String())
	}
	return nameList(names)
}

func nameList(names []string) string {
	return phrase.Truncate(listed(names), 900, "...") // a reason has at most 1,024 characters
}

// idleGrants returns the parts of a temporary grant that idle callers may need: one for the CronJobs, and one for each
// port of Prometheus or a webhook. They remain temporary, so that a later suggestion replaces them.
func (j *Judge) idleGrants(old *spec.Document, waiting []IdleCaller, names namer) (out []*spec.Document) {
	part := func(namespace string, callers ...IdleCaller) *ztv1.Grant {
		d := temporaryCopy(old)
		if out != nil || namespace != old.Ref().Namespace {
			d.Metadata.Namespace, d.Metadata.Name = namespace, names.free(namespace, old.Ref().Name+"-"+callers[0].Kind)
		}
		d.GetGrant().Reason, out = idleReason(namespace, callers), append(out, d)
		return d.GetGrant()
	}
	if jobs := slices.DeleteFunc(slices.Clone(waiting), func(c IdleCaller) bool { return c.Kind != IdleCronJobs }); len(jobs) > 0 {
		var workloads []string
		for _, c := range jobs {
			workloads = append(workloads, strings.TrimPrefix(c.Workload, old.Ref().Namespace+"/"))
		}
		g := part(old.Ref().Namespace, jobs...)
		g.From = &ztv1.Caller{Workloads: sortedSet(workloads), Users: g.GetFrom().GetUsers()}
	}
	for _, c := range waiting {
		if c.Kind == IdleCronJobs {
			continue
		}
		g := part(c.port.workload.Namespace, c)
		g.To = &ztv1.Target{
			Services: []string{c.port.workload.Name}, Ports: []string{c.port.port},
			Methods: g.To.Methods, Paths: g.To.Paths, UserPaths: g.To.UserPaths, Except: g.To.Except,
		}
		if c.Kind == IdleWebhooks { // the grant only keeps learning mode on, but it must name a caller
			g.From = &ztv1.Caller{Workloads: []string{c.port.workload.Name}, Users: g.GetFrom().GetUsers()}
		} else if protocol := j.protocol(c.port.workload, c.port.port); protocol != policy.TCP && protocol != policy.GRPC {
			limitToScrapes(g.To, c.paths)
		}
	}
	return out
}

// limitToScrapes limits a target to GET requests for the given paths, unless the target has limits of its own.
func limitToScrapes(to *ztv1.Target, paths []string) {
	if len(to.Methods)+len(to.Paths)+len(to.UserPaths)+len(to.Except) > 0 {
		return
	}
	to.Methods = []string{"GET"}
	if !slices.ContainsFunc(paths, func(path string) bool {
		return strings.ContainsAny(path, "*%;{}? ") || !slices.Equal(policy.CanonicalPaths(path), []string{path})
	}) {
		to.Paths = paths
	}
}

// idleException returns the part of a temporary Exception that idle callers may need. Their addresses are unknown, but
// they belong to the cluster, so a range for all addresses is dropped if the Exception also lists a private range.
func idleException(old *spec.Document, waiting []IdleCaller) *spec.Document {
	d := temporaryCopy(old)
	e := d.GetException()
	e.Reason = idleReason(old.Ref().Namespace, waiting)
	if slices.ContainsFunc(peersOf(old), func(p netip.Prefix) bool { return slices.Contains(privateNetworks, p) }) {
		e.Peers = slices.DeleteFunc(e.Peers, func(peer string) bool { return strings.HasSuffix(peer, "/0") })
	}
	return d
}

// isUnchanged reports whether the parts that idle callers need consist of the whole document, with its current reason.
func isUnchanged(old *spec.Document, parts ...*spec.Document) bool {
	return len(parts) == 1 && slices.Equal(spec.Canonical(parts[0]), spec.Canonical(temporaryCopy(old)))
}
