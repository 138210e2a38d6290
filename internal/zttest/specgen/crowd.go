package specgen

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Crowded returns the documents together with enough workloads in one namespace that the gates of wide grants hold their
// callers as a set. The added workloads serve no ports.
func Crowded(t *rapid.T, docs []*spec.Document) []*spec.Document {
	namespace := namespaces[rapid.IntRange(0, len(namespaces)-1).Draw(t, "crowded")]
	docs = slices.Clone(docs)
	for i := range 32 {
		docs = append(docs, &spec.Document{Document: &ztv1.Document{
			ApiVersion: spec.APIVersion, Kind: spec.KindWorkload, Metadata: &ztv1.Metadata{Namespace: namespace, Name: fmt.Sprintf("crowd-%d", i)},
			Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{}},
		}})
	}
	return docs
}

// Lengthened returns copies of the documents in which Grants and Blocks list many further methods, header values and users. No
// generated request has them, but the proxies get another form of matcher for such long lists.
func Lengthened(docs []*spec.Document) (out []*spec.Document) {
	pad := func(list []string, format func(i int) string) []string {
		for i := 0; len(list) > 0 && i < 140; i++ {
			list = append(list, format(i))
		}
		return list
	}
	unused := func(i int) string { return fmt.Sprint("unused-", i) }
	for _, d := range docs {
		d = &spec.Document{Document: proto.CloneOf(d.Document)}
		if out = append(out, d); d.GetBlock().GetUsers() != nil {
			d.GetBlock().Users.Subjects = pad(d.GetBlock().Users.Subjects, unused)
		}
		g := d.GetGrant()
		if g == nil {
			continue
		}
		if !slices.ContainsFunc(g.To.Methods, func(m string) bool { return strings.Contains(m, "/") }) {
			g.To.Methods = pad(g.To.Methods, func(i int) string { return fmt.Sprintf("X%c%c", 'A'+i/26, 'A'+i%26) })
		}
		for _, values := range g.GetWhen().GetHeaders() {
			values.Values = pad(values.Values, unused)
		}
		if u := g.From.Users; u != nil && g.OnRequest == nil && !d.IsApproval() {
			u.Subjects = pad(u.Subjects, unused)
		}
	}
	return out
}
