package xds_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

func TestEntranceValidation(t *testing.T) {
	rule := xds.Rule{Grant: "shop/dba", Callers: xdstest.CallersNamed(xdstest.PublicGateway)}
	for want, change := range map[string]func(web, tcp *xds.Inbound){
		"must have the form namespace/name": func(web, _ *xds.Inbound) { web.Entrances[0].Gateway = "public" },
		"at least one identity":             func(web, _ *xds.Inbound) { web.Entrances[0].IDs = nil },
		"is not a valid DNS name":           func(web, _ *xds.Inbound) { web.Entrances[0].Hosts = []string{"a.*"} },
		`provider "two" is not configured`:  func(web, _ *xds.Inbound) { web.Entrances[0].LoginProvider = "two" },
		"only a TCP port supports tunnels":  func(web, _ *xds.Inbound) { web.TunnelRules = []xds.Rule{rule} },
		"one of the port's gateways":        func(_, tcp *xds.Inbound) { tcp.TunnelRules[0].Callers = xds.Callers{Any: true} },
		"a tunnel does not support methods": func(_, tcp *xds.Inbound) { tcp.TunnelRules[0].Methods = []string{"GET"} },
	} {
		c := xdstest.OrdersConfig("127.0.0.1:1", "127.0.0.1:2")
		c.Providers = []xds.Provider{xdstest.Provider("one", `{"keys":[]}`)}
		web, tcp := &c.Inbound[0], &c.Inbound[2]
		xdstest.AddGatewayAccess(web, xdstest.PublicGateway, xdstest.OrdersSite)
		xdstest.AddGatewayAccess(tcp, xdstest.PublicGateway, xdstest.OrdersHost)
		tcp.TunnelRules = []xds.Rule{rule}
		check(t, c.Validate())
		change(web, tcp)
		if err := c.Validate(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func TestValidateIngress(t *testing.T) {
	for want, edit := range map[string]func(*xds.GatewayIngress){
		"port 8443 appears twice":           func(in *xds.GatewayIngress) { in.HTTPPort = xdstest.HTTPSPort },
		"must be in base64url":              func(in *xds.GatewayIngress) { in.ACMEThumbprint = "%REQ(cookie)%" },
		"needs a name and a public port":    func(in *xds.GatewayIngress) { in.Certificates[0].Port = 1 },
		`"wiki.corp.example" appears twice`: func(in *xds.GatewayIngress) { in.Sites[1].Hosts[0].Host = xdstest.WikiHost },
		"either backends or a redirect":     func(in *xds.GatewayIngress) { in.Sites[0].Rules[0].Backends = nil },
		"not a canonical path":              func(in *xds.GatewayIngress) { in.Sites[0].Rules[0].Paths = xdstest.Patterns("/a/../b") },
		"not the status of a redirect":      func(in *xds.GatewayIngress) { in.Sites[1].Rules[0].Redirect.Status = 200 },
		"cannot be changed":                 func(in *xds.GatewayIngress) { in.Sites[0].Rules[0].RequestHeaders.Remove = []string{"host"} },
	} {
		c := xdstest.PublicConfig()
		edit(c.Gateway.Ingress)
		if err := c.Validate(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}
