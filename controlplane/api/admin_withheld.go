package api

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// This file reports the documents that the servers omit from the configuration of a proxy. See quota.WithinBudget.

const warnWithheld = "documents-withheld"

// nameOfWithheld returns the "namespace/name" of an element of Proxy.withheld.
func nameOfWithheld(document string) string {
	_, name, _ := strings.Cut(document, " ")
	return name
}

// withheldWarnings returns a warning for each namespace whose documents some proxies lack.
func withheldWarnings(proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	documents, workloads := map[string][]string{}, map[string][]string{}
	for _, p := range proxies {
		for _, d := range p.Withheld {
			ns := namespaceOf(nameOfWithheld(d))
			documents[ns], workloads[ns] = append(documents[ns], d), append(workloads[ns], p.Workload)
		}
	}
	sorted := func(list []string) []string { return slices.Compact(slices.Sorted(slices.Values(list))) }
	for ns, list := range documents {
		list = sorted(list)
		out = append(out, &ztv1.Warning{
			Code: warnWithheld, Subject: nameOfWithheld(list[0]),
			Message: fmt.Sprintf("the proxies of %s lack %s, because namespace %s would need far more memory in them than its %s quota allows",
				phrase.List(sorted(workloads[ns]), 5), phrase.List(list, 5), ns, quota.Memory.Setting()),
			Hint: fmt.Sprintf("Shorten the longest lists of those documents, or ask an administrator to raise %s for namespace %s in the Mesh's quotas. "+
				"Until then, the proxies deny the requests that need a withheld Grant, and the hosts of a withheld EdgeRoute respond with 503.", quota.Memory.Setting(), ns),
		})
	}
	return out
}

// markWithheld turns a proxy's confirmation into a rejection if the proxy lacks documents of a namespace that the revision
// changed, and reports whether it did. Blocks and other namespaces' changes do not depend on those documents.
func (s *Server) markWithheld(p *ztv1.ProxyReceipt, r *logv1.Revision) bool {
	h, _ := s.cfg.Proxies.Status(p.Instance)
	var nacks []*ztv1.Nack
	for _, d := range h.GetProxy().GetWithheld() {
		if slices.ContainsFunc(r.GetChanges(), func(c *logv1.Change) bool {
			return c.GetKey().GetNamespace() == namespaceOf(nameOfWithheld(d)) && c.GetKey().GetKind() != spec.KindBlock
		}) {
			nacks = append(nacks, &ztv1.Nack{TypeUrl: xds.WithheldType, Resource: d, Message: "it would need too much memory", When: p.When})
		}
	}
	if nacks != nil {
		p.State, p.Nacks = stateNacked, append(nacks, p.Nacks...)
	}
	return nacks != nil
}
