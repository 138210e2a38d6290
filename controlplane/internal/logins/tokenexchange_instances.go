package logins

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// A gateway selects an instance only by its ID. This file lists and finds instances for the users whom a Grant admits.

// maxChoices limits the instances that a message names.
const maxChoices = 20

// findInstances adds the requested instances to the response for a tunnel. It leaves an external service to the gateway.
func (m *Manager) findInstances(ctx context.Context, v *visit, x *exchange, req *edgev1.ExchangeTokenRequest, resp *edgev1.ExchangeTokenResponse) *edgev1.Problem {
	if v.isExternal(x) {
		return nil
	}
	if !req.GetListInstances() {
		x.tunnels = slices.DeleteFunc(x.tunnels, func(d xds.Destination) bool { return d.PortNumber != resp.Port })
	}
	admitting, all := v.admittingWorkloads(x)
	if !all && x.session == nil && m.useSession(ctx, v, x) {
		admitting, all = v.admittingWorkloads(x)
	}
	if resp.Denied = admitting == nil; resp.Denied {
		return nil
	}
	instances := v.instancesOf(admitting)
	if req.GetListInstances() {
		resp.Instances = &edgev1.InstanceList{Instances: instances}
		return nil
	}
	found, problem := selectInstance(instances, req.GetInstance(), x.token.Host)
	if found == nil && !all { // the response must not depend on whether one of the other workloads has the instance
		if help := v.explainTunnel(x); help != nil {
			help.Message = problem.Message + " The service has further workloads. " + help.Message
			if help.Code == logintoken.ProblemApproval { // the name may be a typo, which is no reason to record a denial
				help.Code, help.Grants = problem.Code, nil
			}
			return help
		}
	}
	resp.Instances = &edgev1.InstanceList{Instances: found}
	return problem
}

// isExternal reports whether the tunnels of an exchange lead to an external service.
func (v *visit) isExternal(x *exchange) bool {
	service, _ := spec.ParseRef(x.tunnels[0].Service, "") // the compiler wrote the name
	return v.view.Index.Backends(service) == nil
}

// instancesOf returns the instances of some workloads, sorted by name.
func (v *visit) instancesOf(workloads []spec.Ref) []*edgev1.ListedInstance {
	var instances []*edgev1.ListedInstance
	for _, w := range workloads {
		for i := range v.state.InstancesOf(w.String()) {
			instances = append(instances, listedInstance(i))
		}
	}
	slices.SortFunc(instances, func(a, b *edgev1.ListedInstance) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), strings.Compare(a.Id, b.Id))
	})
	return instances
}

// admittingWorkloads returns the workloads to which the token of an exchange can open a tunnel, and reports whether those are
// all workloads of the service.
func (v *visit) admittingWorkloads(x *exchange) (admitting []spec.Ref, all bool) {
	requests := v.tunnelRequests(&x.token, x.tunnels...)
	for _, r := range requests {
		if !slices.Contains(admitting, r.Service) && v.view.Index.Decide(r).Allowed {
			admitting = append(admitting, r.Service)
		}
	}
	return admitting, !slices.ContainsFunc(requests, func(r policy.Request) bool { return !slices.Contains(admitting, r.Service) })
}

func listedInstance(i *logv1.Instance) *edgev1.ListedInstance {
	out := &edgev1.ListedInstance{Id: i.Id, Name: state.InstanceName(i), Workload: i.Workload, Address: state.DialAddress(i), Zone: i.Zone}
	switch {
	case state.Selectable(i) && state.Serving(i):
		out.State = logintoken.InstanceServing
	case state.Selectable(i) && state.OnStandby(i):
		out.State = logintoken.InstanceStandby
	case state.Selectable(i):
		out.State = logintoken.InstanceNotReady
	case i.Withdrawn:
		out.State = logintoken.InstanceDisconnected
	case i.Proxyless:
		out.State = logintoken.InstanceProxyless
	default:
		out.State = logintoken.InstanceLeaving
	}
	return out
}

// unreachableBecause explains the states in which no tunnel can reach an instance.
var unreachableBecause = map[string]string{
	logintoken.InstanceDisconnected: `is disconnected from the servers, and is no longer safe to use. Ask the service's owner to run "ztctl check".`,
	logintoken.InstanceLeaving:      "is draining, or its agent has stopped. Try again when the agent has started, or choose another instance.",
	logintoken.InstanceProxyless:    "has no proxy, which a tunnel needs. Choose another instance.",
}

// selectInstance returns the instances that match a selector, and a problem unless exactly one matches and is reachable.
//
// Each agent claims its own name, so a selector that matches several instances selects none. That includes disconnected
// instances, because a name would otherwise move to another machine whenever its holder is down. For the same
// reason, the selector "web" is ambiguous if one instance is named "web" and another "web.eu".
func selectInstance(instances []*edgev1.ListedInstance, selector, host string) ([]*edgev1.ListedInstance, *edgev1.Problem) {
	var found []*edgev1.ListedInstance
	for _, i := range instances {
		if i.Id == selector { // no name can hide an ID
			found = []*edgev1.ListedInstance{i}
			break
		}
		if (logintoken.Instance{ID: i.Id, Name: i.Name, Address: i.Address}).Matches(selector) {
			found = append(found, i)
		}
	}
	invalid := func(format string, args ...any) *edgev1.Problem {
		return &edgev1.Problem{Code: logintoken.ProblemInvalid, Message: fmt.Sprintf(format, args...)}
	}
	var choices []string
	switch {
	case len(instances) == 0:
		return nil, invalid("%s has no instances that you may reach. Ask the service's owner to check that it is running.", host)
	case len(found) == 0:
		for _, i := range instances {
			choices = append(choices, cmp.Or(i.Name, i.Address))
		}
		return nil, invalid("%s has no instance %q. Choose one of: %s.", host, selector, phrase.List(slices.Compact(choices), maxChoices))
	case len(found) > 1:
		for _, i := range found {
			choices = append(choices, fmt.Sprintf("%s (%s, %s)", i.Id, i.Address, i.State))
		}
		return found, invalid("%q matches %d instances of %s: %s. Choose one by its ID. The service's owner can rename an instance with "+
			`"ztagent run --name", or remove an old one with "ztctl deregister".`, selector, len(found), host, phrase.List(choices, maxChoices))
	case unreachableBecause[found[0].State] != "":
		return found, invalid("The instance %s of %s %s", selector, host, unreachableBecause[found[0].State])
	}
	return found, nil
}
