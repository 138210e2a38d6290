package spec

import (
	"fmt"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// serviceRouteKind implements kindRules for ServiceRoute documents.
type serviceRouteKind struct{}

func (serviceRouteKind) validate(r *documentChecker, d *Document) {
	for i, rule := range d.GetServiceRoute().GetRules() {
		path := itemPath(rulesPath, i)
		r.checkPaths(path+".paths", rule.GetPaths())
		r.checkHTTPMethods(path+".methods", rule.GetMethods())
		r.checkHeaderMatches(path+".headers", rule.GetHeaders())
		r.checkBackends(path+".to", rule.GetTo())
	}
}

func (serviceRouteKind) index(*setChecker, *Document) {}

func (serviceRouteKind) check(c *setChecker, d *Document) {
	if ref, err := ParseRef(d.GetServiceRoute().GetService(), d.Ref().Namespace); err == nil {
		c.findService(d, "spec.service", ref)
	}
}

func (serviceRouteKind) mentions(m *mentions, d *Document) { m.name(d.GetServiceRoute().GetService()) }

func (serviceRouteKind) dependents(Key, *Document, *Document) ([]Mention, []Key) { return nil, nil }

func (serviceRouteKind) canonicalize(d *ztv1.Document) { sortBackends(d.GetServiceRoute().GetRules()) }

func (serviceRouteKind) summary(d *Document, _ time.Time) string {
	return fmt.Sprintf("routes the calls to %s", d.GetServiceRoute().GetService())
}

func (serviceRouteKind) trustChanges(_, _ *Document) []string { return nil }
