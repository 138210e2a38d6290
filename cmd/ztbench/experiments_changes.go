package main

import (
	"context"
	"errors"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// meshSubject runs the experiments on the control plane.
type meshSubject struct {
	*mesh
	name string // kindMesh or kindBefore
	load workload
}

func (m *meshSubject) kind() string { return m.name }

func (m *meshSubject) change(ctx context.Context, experiment string, round int) (time.Time, []string, error) {
	if experiment == endpoint {
		return m.addInstance(ctx, round)
	}
	resp, err := m.apply(ctx, changeSpec(m.load, experiment, round))
	if err != nil {
		return time.Time{}, nil, err
	}
	revisions, err := m.admin.ListRevisions(ctx, &ztv1.ListRevisionsRequest{PageSize: 1})
	if err != nil {
		return time.Time{}, nil, err
	}
	if len(revisions.Revisions) != 1 || revisions.Revisions[0].Revision != resp.Revision {
		return time.Time{}, nil, errors.New("another client changed the spec during the benchmark")
	}
	var reaches []string
	connected := m.connected()
	for _, i := range resp.Affected {
		if connected[i.Instance] {
			reaches = append(reaches, i.Instance)
		}
	}
	// Use the revision's timestamp as the start of the change. The leader takes that timestamp just before it
	// proposes the log entry.
	return revisions.Revisions[0].When.AsTime(), reaches, nil
}

// The connected method returns the instances that have a simulated proxy. The remaining instances are
// enrolled but never connect.
func (m *meshSubject) connected() map[string]bool {
	out := map[string]bool{}
	for _, i := range m.fleet.Instances[:m.load.total()] {
		out[i.ID] = true
	}
	return out
}

// addInstance enrolls one more instance of a service, which changes the endpoints that the service's callers
// receive. The measurement starts when the instance sends its enrollment request. It excludes the time to
// obtain a join token and open a connection.
func (m *meshSubject) addInstance(ctx context.Context, round int) (time.Time, []string, error) {
	service := m.load.grownService(round)
	enrolled, err := m.enroll(ctx, m.load, service, service+1, 1)
	if err != nil {
		return time.Time{}, nil, err
	}
	return enrolled[0].enrollStart, m.load.affected(m.fleet, endpoint, round), nil
}

func (m *meshSubject) awaitSettled(ctx context.Context, proxies int) error {
	return m.mesh.awaitSettled(ctx, proxies)
}

func (m *meshSubject) restart(ctx context.Context) (began time.Time, can bool, err error) {
	began, err = m.mesh.restart(ctx)
	return began, true, err
}

// baselineSubject runs the experiments on a baseline.
type baselineSubject struct {
	*child
	name       string
	load       workload
	file       fleetFile
	meshReport *report // the control plane's results; a baseline sends the same number of bytes to the same proxies
}

func (o *baselineSubject) kind() string { return o.name }

func (o *baselineSubject) change(_ context.Context, experiment string, round int) (time.Time, []string, error) {
	reaches := o.load.affected(o.file, experiment, round)
	if o.name == kindFloor {
		a, err := o.call(request{Op: "push", IDs: reaches, Bytes: o.meshReport.bytesPerProxy(experiment)})
		return a.Started, reaches, err
	}
	if experiment == endpoint {
		ids := []string{o.load.ref(o.load.grownService(round))}
		for j := range callersPerService {
			ids = append(ids, o.load.ref(o.load.grownService(round)+1+j))
		}
		a, err := o.call(request{Op: "endpoint", IDs: ids})
		return a.Started, reaches, err
	}
	a, err := o.call(request{Op: "change", Spec: changeSpec(o.load, experiment, round)})
	return a.Started, reaches, err
}

func (o *baselineSubject) awaitSettled(context.Context, int) error { return nil }

func (o *baselineSubject) restart(context.Context) (time.Time, bool, error) {
	return time.Time{}, false, nil
}

// changeSpec returns the documents that an experiment applies in the given round.
func changeSpec(w workload, experiment string, round int) string {
	if experiment == wide {
		return w.wideGrant(round)
	}
	return w.grant(round, callersPerService+1)
}

// affected returns the instances that a change must reach.
func (w workload) affected(file fleetFile, experiment string, round int) []string {
	switch experiment {
	case wide:
		return w.instancesOf(file, nil)
	case endpoint:
		return w.callers(file, w.grownService(round))
	}
	return w.instancesOf(file, map[string]bool{w.ref(round): true, w.ref(round + callersPerService + 1): true})
}

// grownService returns the service that gains an instance in the given round. The rounds use consecutive
// services, so a service repeats only if there are more rounds than services.
func (w workload) grownService(round int) int { return w.services/2 + round }

// callers returns the instances that call service i.
func (w workload) callers(file fleetFile, i int) []string {
	who := map[string]bool{}
	for j := range callersPerService {
		who[w.ref(i+1+j)] = true
	}
	return w.instancesOf(file, who)
}

// instancesOf returns the simulated instances of the given workloads, or of all workloads if the map is nil.
func (w workload) instancesOf(file fleetFile, workloads map[string]bool) (out []string) {
	for _, m := range file.Instances[:w.total()] {
		if workloads == nil || workloads[m.Workload] {
			out = append(out, m.ID)
		}
	}
	return out
}
