package gatewayapi

import (
	"fmt"
	"slices"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The types of conditions.
const (
	Accepted         = "Accepted"
	PartiallyInvalid = "PartiallyInvalid"
	Programmed       = "Programmed"
	resolvedRefs     = "ResolvedRefs"
	granted          = "ztmesh.dev/Granted"
)

// fallBack starts the message of PartiallyInvalid, as the API requires.
const fallBack = "Fall Back: "

// maxMessage keeps a condition's message, in characters, below the API's limit.
const maxMessage = 4096

// fault is the reason why a condition is false.
type fault struct{ reason, message string }

func faultf[R ~string](reason R, format string, args ...any) *fault {
	return &fault{string(reason), fmt.Sprintf(format, args...)}
}

func notOwned(namespace string) *fault {
	return faultf("OtherOwner", "%s: this cluster does not own the namespace %s, or maps its pods to another namespace; "+
		"add the namespace to the Helm value owns, or to the owns list of your own Mesh", spec.CodeOtherOwner, namespace)
}

// verdict returns the condition Accepted, followed by PartiallyInvalid if an earlier version of a rejected object is active.
func verdict(rejected *fault, retained bool) []metav1.Condition {
	if rejected == nil || !retained {
		return []metav1.Condition{condition(Accepted, rejected)}
	}
	invalid := condition(PartiallyInvalid, faultf(rejected.reason, fallBack+"%s. The last accepted version stays active, except for what this version removes. A removed rule, or one that has no backend left, responds with 404", rejected.message))
	invalid.Status = metav1.ConditionTrue
	return []metav1.Condition{condition(Accepted, nil), invalid}
}

// condition returns a condition that is true if the fault is nil.
func condition(name string, f *fault) metav1.Condition {
	if f == nil {
		return metav1.Condition{Type: name, Status: metav1.ConditionTrue, Reason: strings.TrimPrefix(name, "ztmesh.dev/")}
	}
	return metav1.Condition{Type: name, Status: metav1.ConditionFalse, Reason: f.reason, Message: fmt.Sprintf("%.*s", maxMessage, f.message)}
}

// Parent is the result for one of a route's parents.
type Parent struct {
	Ref gwv1.ParentReference
	// Source is the object from which the documents for this parent are derived, which is the route or a Service.
	Source spec.Key
	// Key is the parent itself.
	Key spec.Key

	route                spec.Key
	rejected, unresolved *fault
	retained             bool // the stored version still serves this parent if the route is rejected
	backends             []*ztv1.RouteBackend
	notes                []string   // about the hosts that an accepted route does not get
	documents            []spec.Ref // EdgeRoutes
	callees              []callee   // the backends behind a Service
}

type callee struct {
	spec.Ref
	port string
}

func (p *Parent) isAccepted() bool { return p.rejected == nil || p.retained }

// Conditions returns the parent's conditions. The index must have the translated documents.
// They describe the stored spec, so the caller must check Programmed against the proxies.
func (p *Parent) Conditions(ix *policy.Index, now time.Time) []metav1.Condition {
	out := p.standardConditions()
	if p.isAccepted() {
		out = append(out, condition(Programmed, nil))
	}
	if p.rejected != nil {
		return out
	}
	var missing *fault
	if list := p.missingGrants(ix, now); list != nil {
		missing = faultf("MissingGrant", "routes allow nothing by themselves; %s", strings.Join(list, "; "))
	}
	return append(append(out, condition(granted, missing)), p.skippedRoutes(ix)...)
}

// Workloads returns the workloads whose proxies need the route, apart from a gateway: the backends, and the callers of a Service.
func (p *Parent) Workloads(ix *policy.Index) (out []spec.Ref) {
	for _, b := range p.backends {
		ref, _ := spec.ParseRef(b.Service, "")
		out = append(out, ix.Resolve(ref)...)
	}
	for _, callee := range p.callees {
		for _, workload := range ix.Resolve(callee.Ref) {
			out = append(out, ix.Dialers(workload)...)
		}
	}
	return slices.Compact(slices.SortedFunc(slices.Values(out), spec.Ref.Compare))
}

func (p *Parent) standardConditions() []metav1.Condition {
	out := verdict(p.rejected, p.retained)
	if p.rejected == nil {
		out[0].Message = fmt.Sprintf("%.*s", maxMessage, strings.Join(p.notes, ". "))
	}
	return append(out, condition(resolvedRefs, p.unresolved))
}

func (p *Parent) missingGrants(ix *policy.Index, now time.Time) (out []string) {
	for _, route := range p.documents {
		for _, m := range ix.MissingGrants(route) {
			choice := ", or with users in place of anonymous"
			if m.Anonymous {
				choice = ""
			}
			out = append(out, fmt.Sprintf("namespace %s needs a Grant with {from: {gateways: [%s], anonymous: true}, to: {services: [%s], ports: [%s]}}%s",
				m.Service.Namespace, m.Gateway, m.Service.Name, m.Port, choice))
		}
	}
	for _, callee := range p.callees {
		if slices.ContainsFunc(ix.Resolve(callee.Ref), func(workload spec.Ref) bool { return !ix.HasCallers(workload, callee.port, now) }) {
			out = append(out, fmt.Sprintf("namespace %s needs a Grant with {from: {workloads: [CALLER]}, to: {services: [%s], ports: [%s]}}", callee.Namespace, callee.Name, callee.port))
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// SetProgrammed completes a Gateway's status with the addresses of its Service, and with whether one of its pods is ready.
func SetProgrammed(s *gwv1.GatewayStatus, gateway spec.Key, addresses []gwv1.GatewayStatusAddress, ready bool) {
	var f *fault
	switch name := ResourceName(gateway.Name); {
	case s.Conditions[0].Status != metav1.ConditionTrue:
		f = faultf(gwv1.GatewayReasonInvalid, "the Gateway is not accepted")
	case !ready:
		f = faultf(gwv1.GatewayReasonPending, "the Deployment %s has no ready pod; if this persists, run \"kubectl events -n %s\"", name, gateway.Namespace)
	case len(addresses) == 0:
		f = faultf(gwv1.GatewayReasonAddressNotAssigned, "the Service %s has no external address yet; "+
			"in a cluster without load balancers, annotate the Gateway with ztmesh.dev/service-type: NodePort", name)
	}
	s.Addresses, s.Conditions = addresses, append(s.Conditions, condition(Programmed, f))
}
