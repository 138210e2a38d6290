package incidentcmd

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestBlockTarget checks a Block's namespace, name and rule. Blocks with different targets must get different
// names, because a Block replaces an existing Block with the same name.
func TestBlockTarget(t *testing.T) {
	for _, c := range []struct {
		target     blockTarget
		namespace  string // value of the -n flag
		ref, words string
	}{
		{blockTarget{workloads: []string{"shop/web"}}, "", "shop/web", "shop/web may call nothing"},
		{blockTarget{workloads: []string{"web"}}, "shop", "shop/web", "shop/web may call nothing"},
		{blockTarget{workloads: []string{"shop/web", "shop/cart"}}, "", "shop/web-cart", "shop/cart and shop/web may call nothing"},
		{blockTarget{workloads: []string{"shop/web", "bank/teller"}}, "", "mesh/web-teller", "bank/teller and shop/web may call nothing"},
		{blockTarget{workloads: []string{"shop/web"}, in: "mesh", name: "x"}, "", "mesh/x", "shop/web may call nothing"},
		{blockTarget{workloads: []string{"shop/web"}, services: []string{"orders"}}, "", "shop/web-to-orders", "shop/web may not call shop/orders"},
		{blockTarget{workloads: []string{"shop/web"}, services: []string{"bank/ledger"}}, "", "shop/web-to-ledger", "shop/web may not call bank/ledger"},
		{blockTarget{services: []string{"bank/ledger"}}, "", "bank/to-ledger", "nobody may call bank/ledger"},
		{blockTarget{namespaces: []string{"shop"}}, "", "shop/namespace-shop", "every workload of namespace shop may call nothing"},
		{blockTarget{trustDomains: []string{"a.example"}}, "", "mesh/a-example-b8e74533", "every workload of trust domain a.example may call nothing"},
		{blockTarget{trustDomains: []string{"a-example"}}, "", "mesh/a-example", "every workload of trust domain a-example may call nothing"},
		{blockTarget{users: []string{"corp:a:b"}}, "", "mesh/corp-a-b-0c350e08", "user corp:a:b may call nothing"},
		{blockTarget{users: []string{"corp:Bob"}, services: []string{"bank/ledger"}}, "", "bank/corp-bob-to-ledger-7865505c", "user corp:Bob may not call bank/ledger"},
		{blockTarget{spiffeIDs: []string{"spiffe://a.example/x"}}, "", "mesh/spiffe---a-example-x-883a9543", "spiffe://a.example/x may call nothing"},
	} {
		ref, b, err := c.target.resolve(c.namespace)
		if err != nil {
			t.Errorf("%+v: %v", c.target, err)
			continue
		}
		// Without a namespace, DescribeBlock shows the references exactly as resolve wrote them.
		if words := spec.DescribeBlock(b, ""); ref.String() != c.ref || words != c.words {
			t.Errorf("%+v: %s: %s, want %s: %s", c.target, ref, words, c.ref, c.words)
		}
	}
}

func TestBadBlockTargets(t *testing.T) {
	for want, target := range map[string]blockTarget{
		"a Block must specify at least one caller or service":              {},
		"a Block can select only one kind of caller":                       {workloads: []string{"shop/web"}, users: []string{"corp:x"}},
		`"web" must include a namespace`:                                   {workloads: []string{"web"}},
		`"Web/" must have the form name`:                                   {workloads: []string{"Web/"}},
		`"ledger" must include a namespace`:                                {services: []string{"ledger"}},
		`--user "alice" is invalid: each value must be PROVIDER`:           {users: []string{"alice"}},
		`--user "corp:" is invalid: each value must be PROVIDER`:           {users: []string{"corp:"}},
		`--user "other:b" is invalid: each value must be PROVIDER:SUBJECT`: {users: []string{"corp:a", "other:b"}},
	} {
		_, _, err := target.resolve("")
		if err == nil || !strings.HasPrefix(err.Error(), want) || len(cli.Hints(err)) == 0 {
			t.Errorf("%+v: %v, want %s, with a hint", target, err, want)
		}
	}
}

func TestDNSLabel(t *testing.T) {
	seen := map[string]string{}
	long := strings.Repeat("a", 63)
	for _, text := range []string{"web", "a.b", "a-b", "A-b", "-a-b", "a-b-", "é", "…", "--", long, long + "a", long + "b", "--" + long} {
		l := dnsLabel(text)
		if len(l) > 63 || strings.Trim(l, "abcdefghijklmnopqrstuvwxyz0123456789-") != "" || strings.Trim(l, "-") != l || l == "" {
			t.Errorf("dnsLabel(%q) = %q is no DNS label", text, l)
		}
		if other, taken := seen[l]; taken {
			t.Errorf("%q and %q are both %q", text, other, l)
		}
		seen[l] = text
	}
	if dnsLabel("web") != "web" || dnsLabel(long) != long {
		t.Error("a valid label is changed")
	}
}

func TestReplaceFlag(t *testing.T) {
	for _, args := range [][]string{{"block", "--for", "1h", "w"}, {"block", "--for=1h", "w"}} {
		if got := strings.Join(replaceFlag(args, "--for", "--until", "T"), " "); got != "block --until T w" {
			t.Error(got)
		}
	}
}
