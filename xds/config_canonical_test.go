package xds_test

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/rogpeppe/go-internal/txtar"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestOrderDoesNotMatter checks that the order of lists in a configuration does not change its resources.
func TestOrderDoesNotMatter(t *testing.T) {
	want := xdstest.MustBuild(t, serveAndCall())
	for _, seed := range trial.Seeds(t, 12, 50) {
		c := serveAndCall()
		r := rand.New(rand.NewPCG(seed, 1))
		shuffleConfig(r, c)
		before := xdscheck.YAML(c)
		if diff := diffResources(want, xdstest.MustBuild(t, c)); diff != "" {
			t.Fatalf("seed %d: %s", seed, diff)
		}
		if xdscheck.YAML(c) != before {
			t.Fatal("Build changed its input")
		}
	}
}

func shuffleConfig(r *rand.Rand, c *xds.Config) {
	shuffle(r, c.Inbound)
	shuffle(r, c.Destinations)
	shuffle(r, c.TCPCalls)
	for i := range c.Inbound {
		in := &c.Inbound[i]
		in.Gate = slices.Clone(in.Gate)
		shuffle(r, in.Gate)
		shuffle(r, in.Hosts)
		shuffleRules(r, in.Rules)
		if in.Shadow != nil {
			shuffleRules(r, in.Shadow.Rules)
		}
		shuffle(r, in.Blocks)
		for _, b := range in.Blocks {
			if b.Callers != nil {
				shuffle(r, b.Callers.IDs)
				shuffle(r, b.Callers.Prefixes)
				shuffle(r, b.Callers.Domains)
			}
			shuffleUsers(r, b.Users)
		}
	}
}

func shuffleRules(r *rand.Rand, rules []xds.Rule) {
	shuffle(r, rules)
	for i := range rules {
		u := &rules[i]
		shuffle(r, u.Methods)
		shuffle(r, u.Paths)
		shuffle(r, u.Callers.IDs)
		shuffle(r, u.Callers.Prefixes)
		shuffle(r, u.Sources)
		shuffle(r, u.Headers)
		for j := range u.Headers {
			shuffle(r, u.Headers[j].Values)
		}
		shuffle(r, u.Windows)
		for j := range u.Windows {
			shuffle(r, u.Windows[j].Days)
		}
		shuffleUsers(r, u.Users)
	}
}

func shuffleUsers(r *rand.Rand, u *xds.Users) {
	if u == nil {
		return
	}
	shuffle(r, u.Claims)
	for i := range u.Claims {
		shuffle(r, u.Claims[i].Values)
	}
}

func shuffle[T any](r *rand.Rand, s []T) {
	r.Shuffle(len(s), func(i, j int) { s[i], s[j] = s[j], s[i] })
}

// TestEgressOrderDoesNotMatter checks that the resources for external services depend neither on the order of lists
// nor on the iteration order of maps.
func TestEgressOrderDoesNotMatter(t *testing.T) {
	ar, err := txtar.ParseFile("testdata/sorting.txtar")
	check(t, err)
	var in xds.Instance
	decode(t, input(ar, "instance.yaml"), &in)
	for name, change := range map[string]func(*xds.Config){
		"passing":  func(c *xds.Config) { c.Interception.RefuseOthers = false },
		"refusing": func(c *xds.Config) { c.Interception.RefuseOthers = true },
		"forward proxy": func(c *xds.Config) {
			c.ForwardProxy = &xds.ForwardProxy{Host: "proxy.example", Port: 3128, NoProxy: []string{"a.order.example", "b.order.example", "10.1.0.0/16", "10.2.0.0/16"}}
		},
		"gateway": func(c *xds.Config) {
			gate := []xds.GateEntry{{ID: id("shop/a"), Key: "zt.a"}, {ID: id("shop/b"), Key: "zt.b"}}
			c.Gateway = &xds.Gateway{Egress: &xds.GatewayEgress{Port: 15443}}
			for _, e := range competingServices("shop/") {
				c.Gateway.Egress.Services = append(c.Gateway.Egress.Services, xds.ForwardedService{Egress: e, RequestGate: slices.Clone(gate), TunnelGate: slices.Clone(gate)})
			}
			c.Egress, c.UngrantedEgress = nil, nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := &xds.Config{}
			decode(t, input(ar, "config.yaml"), c)
			for i, e := range xdstest.EgressConfig(competingServices("order/")...).Egress {
				if i%2 == 0 {
					c.Egress = append(c.Egress, e)
				} else {
					e.Rules, e.ConnectionGrant = nil, ""
					c.UngrantedEgress = append(c.UngrantedEgress, e)
				}
			}
			change(c)
			want, err := xds.Build(c, in)
			check(t, err)
			for _, seed := range trial.Seeds(t, 2, 8) {
				shuffleEgress(rand.New(rand.NewPCG(seed, 1)), c)
				before := xdscheck.YAML(c)
				got, err := xds.Build(c, in)
				check(t, err)
				if diff := diffResources(want, got); diff != "" {
					t.Fatalf("seed %d: %s", seed, diff)
				}
				if xdscheck.YAML(c) != before {
					t.Fatal("Build changed its input")
				}
			}
		})
	}
}

// competingServices returns services that share hosts and address ranges. Their names have the given prefix.
func competingServices(prefix string) (out []xds.Egress) {
	for i, port := range []uint32{443, 8443, 80, 9443} {
		name := prefix + string(rune('a'+i))
		out = append(out, xds.Egress{
			Service: name, Hosts: []string{"api.order.example", "*.order.example"}, Port: port, Ports: []uint32{port, port + 1, port + 2}, Protocol: xds.HTTP,
		})
	}
	for i, port := range []uint32{5432, 6432} {
		out = append(out, xds.Egress{
			Service: prefix + string(rune('x'+i)), Addresses: []string{"192.0.2.0/25", "192.0.2.128/25", "198.51.100.0/24"},
			Port: port, Ports: []uint32{port, port + 1}, Protocol: xds.TCP, Passthrough: true,
		})
	}
	return out
}

func shuffleEgress(r *rand.Rand, c *xds.Config) {
	service := func(e *xds.Egress) {
		shuffle(r, e.Hosts)
		shuffle(r, e.Ports)
		shuffle(r, e.Addresses)
		shuffle(r, e.AllowedAddresses)
		shuffleRules(r, e.Rules)
	}
	for _, list := range [][]xds.Egress{c.Egress, c.UngrantedEgress} {
		shuffle(r, list)
		for i := range list {
			service(&list[i])
		}
	}
	forwarded := c.Forwarded()
	shuffle(r, forwarded)
	for i := range forwarded {
		service(&forwarded[i].Egress)
		shuffle(r, forwarded[i].RequestGate)
		shuffle(r, forwarded[i].TunnelGate)
	}
	shuffle(r, c.ForbiddenAddresses)
	if p := c.ForwardProxy; p != nil {
		shuffle(r, p.NoProxy)
	}
}
