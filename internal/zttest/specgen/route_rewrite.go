package specgen

import ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"

// rewritingRules sometimes returns rules that match a query, rewrite a path, or redirect to another prefix. They hide no other
// rule of addRoute, because each has a query or paths of its own.
func (m *maker) rewritingRules(to func() []*ztv1.RouteBackend) (out []*ztv1.RouteRule) {
	if !m.oneIn(3) {
		return nil
	}
	query := map[string]*ztv1.Strings{"v": {Values: m.some([]string{"", "1", "a b"})}}
	for _, rule := range []*ztv1.RouteRule{
		{Paths: []string{"/a/**", "/b/c/**"}, Query: query, Rewrite: &ztv1.RouteRewrite{Prefix: m.pick([]string{"/", "/a/b", "/c/"})}, To: to()},
		{Query: query, Rewrite: &ztv1.RouteRewrite{Path: "/a"}, To: to()},
		{Paths: []string{"/moved/**"}, Redirect: &ztv1.RouteRedirect{Prefix: "/a"}},
	} {
		if m.oneIn(2) {
			out = append(out, rule)
		}
	}
	return out
}
