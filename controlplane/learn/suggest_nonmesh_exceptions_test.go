package learn_test

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

func TestOutsideCallers(t *testing.T) {
	pod := func(namespace, name string, joined bool) traffic.Pod {
		return traffic.Pod{Account: spec.ServiceAccount{Cluster: "main", Namespace: namespace, Name: name}, Joined: joined}
	}
	plain := func(service, address string, p traffic.Pod, minute int) traffic.Request {
		at := now.Add(time.Duration(minute-60) * time.Minute)
		return traffic.Request{
			Plaintext: true, Source: netip.MustParseAddr(address), Pod: p, Service: spec.Ref{Namespace: "shop", Name: service}, Port: "http",
			First: at, Last: at, Count: 1, Verdict: traffic.Allowed,
		}
	}
	meshed := func(r traffic.Request) traffic.Request { r.Plaintext = false; return r }
	asWeb := func(r traffic.Request) traffic.Request {
		r.Caller = request("web GET orders /").Caller
		return meshed(r)
	}
	denied := func(r traffic.Request) traffic.Request { r.Verdict = traffic.Denied; return r }
	var nobody traffic.Pod
	var visitors []traffic.Request
	for i := range 9 {
		visitors = append(visitors, plain("front", fmt.Sprint("203.0.113.", i), nobody, 0))
	}
	type requests = []traffic.Request
	for name, test := range map[string]struct {
		recorded, unrecorded requests
		network, more, want  string
	}{
		"no callers":      {recorded: requests{denied(plain("front", "10.1.1.1", nobody, 0))}},
		"an ingress pod":  {recorded: requests{plain("front", "10.244.0.5", pod("ingress", "nginx", false), 0)}, want: "outside-front-http [10.0.0.0/8]"},
		"a known network": {recorded: requests{plain("front", "10.244.0.5", pod("ingress", "nginx", false), 0)}, network: "10.244.0.0/16", want: "outside-front-http [10.244.0.0/16]"},
		"a pod network in two parts": {
			recorded: requests{plain("front", "10.8.0.5", pod("ingress", "nginx", false), 0)}, want: "outside-front-http [10.8.0.0/16 10.9.0.0/16]",
			more: `Exception shop/t-more {finding: plaintext, subject: "front:http", peers: [10.8.0.0/16, 10.9.0.0/16, 192.168.0.0/16], owner: o, reason: r, until: 2026-01-01T00:00:00Z}`,
		},
		"a pod that joined":  {recorded: requests{plain("front", "10.244.0.6", pod("shop", "front", true), 0), plain("front", "10.244.0.6", nobody, 1)}},
		"a pod that has not": {recorded: requests{plain("front", "10.244.0.6", pod("shop", "front", false), 0)}, want: "outside-front-http [10.0.0.0/8]"},
		"no Workload":        {recorded: requests{plain("front", "10.244.0.6", pod("shop", "other", true), 0)}, want: "outside-front-http [10.0.0.0/8]"},
		"health checks": {
			recorded:   requests{plain("front", "10.244.0.6", pod("shop", "front", true), 0)},
			unrecorded: requests{plain("front", "10.244.0.6", nobody, 0), plain("front", "35.191.3.4", nobody, 0)}, want: "outside-front-http [35.191.0.0/16]",
		},
		"one public address":                       {recorded: visitors[:1], want: "outside-front-http [203.0.113.0/32]"},
		"the internet":                             {recorded: visitors, want: "outside-front-http [0.0.0.0/0]"},
		"a machine":                                {recorded: requests{plain("orders", "10.1.1.1", nobody, 0)}, want: "outside-orders-http [10.1.1.1/32]"},
		"a machine that joined":                    {recorded: requests{plain("orders", "10.1.1.1", nobody, 0), meshed(plain("orders", "10.1.1.1", nobody, 5))}},
		"a machine that does both":                 {recorded: requests{meshed(plain("orders", "10.1.1.1", nobody, 0)), plain("orders", "10.1.1.1", nobody, 5), meshed(plain("orders", "10.1.1.1", nobody, 9))}, want: "outside-orders-http [10.1.1.1/32]"},
		"a machine that joined at another address": {recorded: requests{plain("orders", "10.9.1.1", nobody, 0), asWeb(plain("orders", "10.1.1.1", nobody, 5))}},
		"an address that was listed late":          {recorded: requests{asWeb(plain("orders", "10.1.1.1", nobody, 0)), plain("orders", "10.9.1.1", nobody, 5), asWeb(plain("orders", "10.1.1.1", nobody, 15))}},
		"a further address that stays in use": {
			recorded: requests{asWeb(plain("orders", "10.1.1.1", nobody, 0)), plain("orders", "10.9.1.1", nobody, 14), asWeb(plain("orders", "10.1.1.1", nobody, 15))}, want: "outside-orders-http [10.9.1.1/32]",
		},
		"another Exception": {
			recorded: requests{plain("orders", "10.1.1.1", nobody, 0), plain("orders", "10.2.2.2", nobody, 0)}, want: "outside-orders-http-2 [10.2.2.2/32]",
			more: `Exception shop/outside-orders-http {finding: plaintext, subject: "orders:http", peers: [10.1.0.0/16], owner: o, reason: r, until: 2027-01-01T00:00:00Z}`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			const open = `Exception shop/t-%s {finding: plaintext, subject: "%[1]s:http", peers: [0.0.0.0/0], owner: o, reason: r, until: 2026-03-09T00:00:00Z}`
			docs := []string{"Workload shop/front {attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 80, protocol: http}]}", fmt.Sprintf(open, "front"), fmt.Sprintf(open, "orders")}
			if test.more != "" {
				docs = append(docs, test.more)
			}
			j := markTemporary(shop(t, docs...))
			outside, s := learn.NewOutsideCallers(j, "shop", now), &learn.Suggestion{After: j}
			if test.network != "" {
				outside.PodNetworks = []netip.Prefix{netip.MustParsePrefix(test.network)}
			}
			for _, r := range test.recorded {
				outside.Add(r)
			}
			for _, r := range test.unrecorded {
				outside.AddUnrecorded(r)
			}
			outside.Attribute(spec.Ref{Namespace: "shop", Name: "orders"}, "http", netip.MustParseAddr("10.9.1.1"), []string{"shop/web"})
			outside.Suggest(s, inPlace, now)
			got, closed := "", 0
			for _, c := range s.Exceptions {
				closed += len(c.Expired)
				if d := c.Exception; d != nil {
					got += fmt.Sprint(d.Ref().Name, " ", d.GetException().Peers)
					if d.IsTemporary() || len(d.Metadata.Labels) != 1 || d.GetException().Until.AsTime().Before(now.AddDate(0, 11, 0)) || len(c.Notes) < 2 {
						t.Errorf("the Exception is not long-lived or has too few notes, %q:\n%s", c.Notes, spec.YAML(d))
					}
				}
			}
			if got != test.want || closed != 2 || s.Skipped != nil {
				t.Errorf("suggested %q, closed %d and skipped %v; want %q and 2 closed", got, closed, s.Skipped, test.want)
			}
		})
	}
}
