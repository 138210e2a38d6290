package warnings

import (
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// expiringIdle returns the temporary documents that expire soon and that a caller may need, apart from those in use.
// It calls the last parameter only for documents that "ztctl suggest" has not marked.
func expiringIdle(v *view.View, now time.Time, inUse []Access, expected func(*view.View, []string) *ztv1.ListExpectedCallsResponse) []Access {
	used := map[spec.Key]bool{}
	for _, a := range inUse {
		used[a.Key()] = true
	}
	idle := slices.DeleteFunc(expiringSoon(v, now), func(a Access) bool {
		return !a.IsTemporary() || used[a.Key()] || a.GetException() != nil && outlived(v, a)
	})
	var namespaces []string
	for _, a := range idle {
		if a.KeptFor() == "" {
			namespaces = append(namespaces, a.Ref().Namespace)
		}
	}
	var calls *ztv1.ListExpectedCallsResponse
	if slices.Sort(namespaces); namespaces != nil {
		calls = expected(v, slices.Compact(namespaces))
	}
	for i, a := range idle {
		if idle[i].idleCaller = a.KeptFor(); a.KeptFor() == "" {
			idle[i].idleCaller = expectedCaller(a.Document, calls, now)
		}
	}
	return slices.DeleteFunc(idle, func(a Access) bool { return a.idleCaller == "" })
}

// expectedCaller names a caller that may need an unused document, or returns "". The namespace's editors can read the
// result, so it names no object of another namespace.
func expectedCaller(d *spec.Document, calls *ztv1.ListExpectedCallsResponse, now time.Time) string {
	namespace := d.Ref().Namespace
	if workload, port, err := spec.ParseServicePort(d.GetException().GetSubject(), namespace); err == nil {
		toPort := func(c *ztv1.ExpectedCall) bool { return c.Workload == workload.String() && c.Port == port }
		if i := slices.IndexFunc(calls.GetWebhooks(), toPort); i >= 0 {
			return "the API server (" + calls.Webhooks[i].Source + ")"
		}
		if slices.ContainsFunc(calls.GetScrapes(), toPort) {
			return "Prometheus"
		}
	}
	for _, job := range calls.GetCronJobs() {
		inTraffic := len(job.Runs) > 0 && now.Sub(job.Runs[0].Started.AsTime()) < TrafficWindow
		usesGrant := d.GetGrant() != nil && strings.HasPrefix(job.Workload, namespace+"/")
		usesException := d.GetException() != nil && job.Workload == "" && namespaceOf(job.Name) == namespace
		if !inTraffic && (usesGrant || usesException) {
			return "CronJob " + job.Name
		}
	}
	return ""
}
