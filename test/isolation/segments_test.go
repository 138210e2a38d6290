package isolation

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// change merges documents of the form "Kind namespace/name {spec}", or replaces their namespaces. It returns "accepted" or
// "rejected", followed by the codes of the warnings or problems.
func (w *world) change(editor string, merge bool, lines ...string) string {
	req := &ztv1.ApplyRequest{Merge: merge}
	for _, line := range lines {
		fields := strings.SplitN(line, " ", 3)
		namespace, name, _ := strings.Cut(fields[1], "/")
		req.Files = append(req.Files, w.file(document{spec.Key{Kind: fields[0], Namespace: namespace, Name: name}, fields[2]}))
	}
	resp, err := w.admin.Apply(w.as(editor), req)
	out := []string{"accepted"}
	if err != nil {
		out[0] = "rejected"
	}
	for _, p := range slices.Concat(problemsOf(err), resp.GetWarnings()) {
		out = append(out, p.Code)
	}
	return strings.Join(out, " ")
}

// TestGatewaysEnterSegments checks which changes can let a gateway into a Segment. Each case starts from a service that
// is published without consent, as an earlier release allowed.
func TestGatewaysEnterSegments(t *testing.T) {
	const (
		http    = "{name: http, port: 8080, protocol: http}"
		acme    = `acme: {directory: "https://ca.example.org/directory"}`
		gateway = `{listeners: [{host: "*.public.example", acme: true, namespaces: ["*"]}], ` + acme + "}"
		ledger  = "Workload shop/ledger {serves: [" + http + "]}"
		vault   = "Workload shop/vault {serves: [" + http + "]}"
		door    = "EdgeGateway shop/door " + gateway
		front   = "Service shop/front {workloads: [ledger]}"
		named   = "Segment mesh/money {namespaces: [shop], workloads: [shop/door]}"
		closed  = "Segment mesh/money {namespaces: [shop]}"
		admits  = "Segment mesh/money {namespaces: [shop], admits: [outer]}"
		outer   = "Segment mesh/outer {namespaces: [pay]}"
		refused = "rejected " + spec.CodeSegmentGateway
	)
	grant := func(name, gateway, to string) string {
		return "Grant " + name + " {from: {gateways: [" + gateway + "], anonymous: true}, to: {" + to + "}}"
	}
	route := func(hosts, paths string) string {
		return "EdgeRoute shop/site {gateways: [door], hosts: [" + hosts + "], rules: [{paths: [" + paths + "], to: [{service: front}]}]}"
	}
	public, site := grant("shop/public", "door", "services: [front], methods: [GET]"), route("a.public.example", "/public/**")
	stored := []string{ledger, vault, door, front, public, site}
	toVault, fromPay := grant("shop/vault", "door", "services: [vault]"), grant("shop/vault", "pay/door", "services: [vault]")
	l := newLab(t)
	for name, c := range map[string]struct {
		admin, editor []string // the admin's change comes first
		replace       bool
		want          string
	}{
		"unchanged documents":        {editor: stored, replace: true, want: "accepted " + spec.WarnSegmentGateway},
		"an unrelated change":        {editor: []string{"Workload shop/web {}"}, want: "accepted " + spec.WarnSegmentGateway},
		"no more Grant":              {editor: []string{ledger, vault, door}, replace: true, want: "accepted"},
		"a new Grant":                {editor: []string{toVault}, want: refused},
		"a new gateway":              {editor: []string{"EdgeGateway shop/back " + gateway, grant("shop/vault", "back", "services: [vault]")}, want: refused},
		"a wider Grant":              {editor: []string{grant("shop/public", "door", "services: [front]")}, want: refused},
		"a wider route":              {editor: []string{route("a.public.example", `"/**"`)}, want: refused},
		"another host":               {editor: []string{route("a.public.example, b.public.example", "/public/**")}, want: refused},
		"another member":             {editor: []string{"Service shop/front {workloads: [ledger, vault]}"}, want: refused},
		"another port number":        {editor: []string{strings.Replace(ledger, "8080", "9090", 1)}, want: refused},
		"a named gateway":            {admin: []string{named}, editor: []string{toVault}, want: "accepted"},
		"an admitted gateway":        {admin: []string{"EdgeGateway pay/door " + gateway, outer, admits}, editor: []string{fromPay}, want: "accepted " + spec.WarnSegmentGateway},
		"a gateway beside workloads": {admin: []string{"EdgeGateway pay/door " + gateway, "Workload pay/web {}", outer, admits}, editor: []string{fromPay}, want: refused},
		"a listed workload's name": {
			admin:  []string{"Segment mesh/money {workloads: [shop/ledger, shop/vault]}"},
			editor: []string{ledger, "EdgeGateway shop/vault " + gateway}, replace: true, want: refused,
		},
		"a statement about workloads": {
			admin:  []string{named, "Assertion mesh/closed {never: [{from: {anyWorkload: true}, to: {services: [shop/vault], methods: [PUT]}}]}"},
			editor: []string{toVault}, want: "accepted " + spec.CodeExceptGateway,
		},
		"a statement about other requests": {
			admin:  []string{named, "Assertion mesh/closed {never: [{from: {anyWorkload: true}, to: {services: [shop/vault], methods: [PUT]}}]}"},
			editor: []string{grant("shop/vault", "door", "services: [vault], methods: [GET]")}, want: "accepted",
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := l.newWorld()
			defer w.close()
			// The first word and the codes of this topic are compared, because other warnings do not matter here.
			apply := func(editor string, merge bool, lines []string, want string) {
				t.Helper()
				got := strings.Fields(w.change(editor, merge, lines...))
				relevant := slices.DeleteFunc(slices.Clone(got), func(s string) bool {
					return strings.HasPrefix(s, "ZT") && !slices.Contains([]string{spec.CodeSegmentGateway, spec.WarnSegmentGateway, spec.CodeExceptGateway}, s)
				})
				if strings.Join(slices.Compact(relevant), " ") != want {
					t.Fatalf("applying %q as %s: got %s, want %s", lines, editor, got, want)
				}
			}
			apply(shop, true, stored, "accepted")
			apply(mesh, true, []string{closed}, "accepted "+spec.WarnSegmentGateway)
			if c.admin != nil {
				apply(mesh, true, c.admin, "accepted")
			}
			apply(shop, !c.replace, c.editor, c.want)
		})
	}
}
