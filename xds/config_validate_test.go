package xds_test

import (
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

func TestValidate(t *testing.T) {
	for name, tt := range map[string]struct {
		edit func(*xds.Config)
		want string
	}{
		"empty":                      {func(c *xds.Config) { *c = xds.Config{} }, `"" is not a valid trust domain`},
		"foreign id":                 {func(c *xds.Config) { c.ID = "spiffe://other/ns/a/sa/b" }, "is not in trust domain"},
		"no age":                     {func(c *xds.Config) { c.MaxConnectionAge = 0 }, "max connection age must be positive, got 0s"},
		"same name for two ports":    {func(c *xds.Config) { c.Inbound[1].Name = "http" }, `"http" appears twice`},
		"same number for two ports":  {func(c *xds.Config) { c.Inbound[1].Port = 8080 }, "port 8080 appears twice"},
		"target on another host":     {func(c *xds.Config) { c.Inbound[0].Target = "10.0.0.1:80" }, "must be a loopback address"},
		"no protocol":                {func(c *xds.Config) { c.Inbound[0].Protocol = "udp" }, `unknown protocol "udp"`},
		"no hosts":                   {func(c *xds.Config) { c.Inbound[0].Hosts = nil }, "at least one host is required"},
		"a wildcard host":            {func(c *xds.Config) { c.Inbound[0].Hosts = []string{"*"} }, `host "*" is not a valid DNS name`},
		"http rules for a tcp port":  {func(c *xds.Config) { c.Inbound[2].Rules = c.Inbound[0].Rules }, "a TCP port does not support methods, paths or upgrades"},
		"two ids in one entry":       {func(c *xds.Config) { c.Inbound[0].Gate[0].ID += "," + id("a/b") }, "is not in a known trust domain"},
		"a foreign key":              {func(c *xds.Config) { c.Inbound[0].Gate[0].Key = "envoy.x" }, `must start with "zt."`},
		"same key for two callers":   {func(c *xds.Config) { c.Inbound[0].Gate[0].Key = c.Inbound[0].Gate[1].Key }, "appears twice"},
		"no callers":                 {func(c *xds.Config) { c.Inbound[0].Rules[0].Callers = xds.Callers{} }, "at least one caller is required"},
		"prefix without a namespace": {func(c *xds.Config) { c.Inbound[0].Rules[0].Callers.Prefixes = []string{"spiffe://" + td} }, "is not a namespace"},
		"a prefix within a name": {func(c *xds.Config) {
			c.Inbound[0].Rules[0].Callers.Prefixes = []string{xdstest.AccountPrefix("shop") + "w"}
		}, "is not a namespace"},
		"no methods":                 {func(c *xds.Config) { c.Inbound[0].Rules[0].Methods = []string{} }, "the list of methods must not be empty"},
		"no paths":                   {func(c *xds.Config) { c.Inbound[0].Rules[0].Paths = []xds.Path{} }, "the list of paths must not be empty"},
		"CONNECT":                    {func(c *xds.Config) { c.Inbound[0].Rules[0].Methods = []string{"CONNECT"} }, "not a method that a grant can allow"},
		"an encoded path":            {path("/a%2f", xds.Exact), "is not a canonical path"},
		"dots":                       {path("/a/../b", xds.Exact), "is not a canonical path"},
		"two slashes":                {path("/a//b", xds.Exact), "is not a canonical path"},
		"rest with a slash":          {path("/a/", xds.Rest), "is not a canonical path"},
		"a segment too deep":         {path("/1/2/3/4/5/6/7/8/9/10/11/12/13/14/15/16/", xds.OneSegment), "is not a canonical path"},
		"no kind of path":            {path("/a", ""), "is not a canonical path"},
		"same host for two services": {func(c *xds.Config) { c.Destinations[1].Host = c.Destinations[0].Host }, "appears twice"},
		"the egress port":            {func(c *xds.Config) { c.TCPCalls[0].LocalPort = xds.EgressPort }, "local port is already in use"},
		"tcp to http":                {func(c *xds.Config) { c.TCPCalls[0].Port = "http" }, "is not a TCP port"},
	} {
		c := serveAndCall()
		tt.edit(c)
		err := c.Validate()
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: got %v, want %s", name, err, tt.want)
		}
		if r, berr := xds.Build(c, xdstest.Instance); berr == nil || r != nil {
			t.Errorf("%s: Build accepts it", name)
		}
	}
	check(t, serveAndCall().Validate())
	if err := (xds.Instance{}).Validate(); err == nil {
		t.Error("an empty instance is valid")
	}
	if _, err := xds.Bootstrap(xds.BootstrapConfig{}); err == nil {
		t.Error("an empty bootstrap is valid")
	}
}

func path(value string, kind xds.PathKind) func(*xds.Config) {
	return func(c *xds.Config) { c.Inbound[0].Rules[0].Paths = []xds.Path{{Value: value, Kind: kind}} }
}

// TestValidateEdge checks the validation of JWT providers, authorizers, external services and Exceptions.
func TestValidateEdge(t *testing.T) {
	valid := func() *xds.Config {
		c := xdstest.TokenConfig("127.0.0.1:9000", xdstest.Provider("one", `{"keys":[]}`), xdstest.Provider("two", `{"keys":[]}`))
		c.Authorizer = &xds.Authorizer{Target: "127.0.0.1:1", Timeout: time.Second, Headers: []string{"x-a"}}
		self := xds.Callers{IDs: []string{c.ID}}
		c.Egress = []xds.Egress{
			{Service: "shop/stripe", Hosts: []string{"api.stripe.example"}, Port: 443, Protocol: xds.HTTP, Rules: []xds.Rule{{Grant: "shop/pay", Callers: self}}},
			{Service: "shop/ledger", Hosts: []string{"ledger.example"}, Port: 5432, Protocol: xds.TCP},
		}
		c.Inbound[0].Plaintext = []xds.Plaintext{{Exception: "shop/old", CIDRs: []string{"10.0.0.0/8"}, Until: time.Unix(1, 0)}}
		return c
	}
	check(t, valid().Validate())
	for name, tt := range map[string]struct {
		edit func(*xds.Config)
		want string
	}{
		"same name, two providers":   {func(c *xds.Config) { c.Providers[1].Name = "one" }, `"one" appears twice`},
		"same issuer, two providers": {func(c *xds.Config) { c.Providers[1].Issuer = c.Providers[0].Issuer }, "appears twice"},
		"no issuer":                  {func(c *xds.Config) { c.Providers[0].Issuer = "" }, "an issuer is required"},
		"no audience":                {func(c *xds.Config) { c.Providers[0].Audiences = nil }, "at least one audience is required"},
		"no keys":                    {func(c *xds.Config) { c.Providers[0].InlineKeys = "" }, "exactly one of"},
		"two sources of keys":        {func(c *xds.Config) { c.Providers[0].KeysURI = "https://a.example/k" }, "exactly one of"},
		"keys from a file":           {func(c *xds.Config) { c.Providers[0].InlineKeys, c.Providers[0].KeysURI = "", "file:///etc/k" }, "must have the form https"},
		"keys with a user":           {func(c *xds.Config) { c.Providers[0].InlineKeys, c.Providers[0].KeysURI = "", "https://u:p@a.example/k" }, "must have the form https"},
		"no skew":                    {func(c *xds.Config) { c.Providers[0].ClockSkew = 0 }, "clock skew"},
		"a header in upper case":     {func(c *xds.Config) { c.StripHeaders = []string{"X-User"} }, "must be a valid lowercase header name"},
		"a remote authorizer":        {func(c *xds.Config) { c.Authorizer.Target = "10.0.0.1:80" }, "must be a loopback address"},
		"no timeout":                 {func(c *xds.Config) { c.Authorizer.Timeout = 0 }, "timeout 0s"},
		"an expression as a name":    {func(c *xds.Config) { c.Authorizer.Headers = []string{"x-.*"} }, "must be a valid lowercase header name"},
		"a method override header":   {func(c *xds.Config) { c.Authorizer.Headers = []string{"x-http-method-override"} }, "could override the request's method or path"},
		"a host and port of two services": {func(c *xds.Config) {
			c.Egress[1].Protocol, c.Egress[1].Hosts, c.Egress[1].Port = xds.HTTP, c.Egress[0].Hosts, c.Egress[0].Port
		}, "appears twice"},
		"a host of the mesh": {func(c *xds.Config) {
			c.Destinations = xdstest.WebConfig().Destinations
			c.Egress[0].Hosts = []string{xdstest.OrdersHost}
		}, "appears twice"},
		"a top-level wildcard":      {func(c *xds.Config) { c.Egress[0].Hosts = []string{"*.example"} }, "is not a valid DNS name"},
		"hosts and addresses":       {func(c *xds.Config) { c.Egress[1].Addresses = []string{"192.0.2.0/24"} }, "must not have both hosts and addresses"},
		"another caller's rule":     {func(c *xds.Config) { c.Egress[0].Rules[0].Callers.IDs = []string{id("shop/web")} }, "the callers do not include workload shop/orders"},
		"users for external calls":  {func(c *xds.Config) { c.Egress[0].Rules[0].Users = &xds.Users{Provider: "one"} }, "does not support users"},
		"a CA without TLS":          {func(c *xds.Config) { c.Egress[0].Plaintext, c.Egress[0].CA = true, "x" }, "a plaintext service must not specify a CA"},
		"no address range":          {func(c *xds.Config) { c.Inbound[0].Plaintext[0].CIDRs = nil }, "at least one address range is required"},
		"a range with host bits":    {func(c *xds.Config) { c.Inbound[0].Plaintext[0].CIDRs = []string{"10.0.0.1/8"} }, "is not a canonical CIDR range"},
		"no expiry":                 {func(c *xds.Config) { c.Inbound[0].Plaintext[0].Until = time.Time{} }, "an expiration time is required"},
		"a proxyless range":         {func(c *xds.Config) { c.Inbound[0].Proxyless = []string{"10.0.0.0/8"} }, "must be a single IP address"},
		"no identity of the callee": {func(c *xds.Config) { c.Destinations = xdstest.WebConfig().Destinations; c.Destinations[0].ID = "" }, "exactly one of the id and ids fields"},
	} {
		c := valid()
		tt.edit(c)
		if err := c.Validate(); err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: got %v, want %s", name, err, tt.want)
		}
	}
}
