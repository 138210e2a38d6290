package policy

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Terminating TLS changes no decision. It only turns a connection into requests, which the caller could also have sent
// with http://.

// InstanceCA holds a workload's settings for terminating the TLS of its own applications.
type InstanceCA struct {
	AdditionalRoots string     // CA certificates as PEM; may be empty
	Services        []spec.Ref // the terminateTLS field; sorted
}

func newInstanceCA(namespace string, w *ztv1.Workload) *InstanceCA {
	if w.GetInstanceCa() == nil {
		return nil
	}
	out := &InstanceCA{Services: sortedRefs(references(w.GetTerminateTls(), namespace))}
	if roots, _ := safeCAs(w.GetInstanceCa().GetAdditionalRoots()); roots != certcheck.NoCA { // validation reports the error
		out.AdditionalRoots = roots
	}
	return out
}

// TerminatesTLS reports whether a caller's proxies terminate the application's TLS for an external service, provided
// that the caller may call it.
func (ix *Index) TerminatesTLS(caller, service spec.Ref) bool {
	w, declared := ix.Workload(caller)
	return declared && w.InstanceCA != nil && slices.Contains(w.InstanceCA.Services, service) && ix.whyNotTerminated(caller, service) == ""
}

// whyNotTerminated returns the reason why a caller cannot terminate TLS for a service, or "".
func (ix *Index) whyNotTerminated(caller, service spec.Ref) string {
	switch s, external := ix.externalService(service); {
	case !external:
		return "there is no such external service"
	case s.external.Protocol == TCP:
		return "it is a TCP service"
	case s.external.Plaintext:
		return "it sets tls.disabled, and the proxy never forwards an encrypted call without TLS"
	case !ix.accepts(caller, service):
		return "the workload does not list it in acceptExternal"
	}
	return ""
}

// terminateHint explains how a caller can send https:// requests that its proxy can inspect.
func terminateHint(service spec.Ref) string {
	return fmt.Sprintf("list %s in terminateTLS of the caller's Workload, or make the application call http:// instead of https://", service)
}

// explainTermination replaces the hints of a connection's denial if the caller's TLS connections are not denied but
// terminated.
func (e *evaluation) explainTermination(d Decision) Decision {
	if d.Reason == ReasonNotInspectable && e.index.TerminatesTLS(e.caller.workload, e.target.ref) {
		d.Hints = []string{fmt.Sprintf("%s terminates TLS for %s, so the requests of a TLS connection are authorized one by one; "+
			"a connection is denied only if it has no SNI or its instance cannot terminate TLS, which \"ztctl status\" shows", e.caller, e.target.ref)}
	}
	return d
}

// notTerminated warns about the entries of a workload's terminateTLS that have no effect.
func (l *linter) notTerminated(w *Workload) {
	if w.InstanceCA == nil {
		return
	}
	reached := l.ix.Externals(w.Ref)
	for _, service := range w.InstanceCA.Services {
		why := l.ix.whyNotTerminated(w.Ref, service)
		if why == "" && !slices.ContainsFunc(reached, func(e External) bool { return e.Service == service }) {
			why = "the workload may not call it"
		}
		if why != "" {
			l.add(spec.WarnNotTerminated, spec.KindWorkload, w.Ref, "spec.terminateTLS", fmt.Sprintf("TLS is not terminated for %s, because %s", service, why),
				"Correct the entry or the Service, add the missing Grant, or remove the entry.")
		}
	}
}
