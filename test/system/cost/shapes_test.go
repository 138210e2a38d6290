//go:build system

package cost_test

import (
	"fmt"
	"maps"
	"strings"
)

// A shape generates the documents of one kind from the lengths of their lists.
type shape struct {
	kind, name string
	limits     map[string]int // the greatest length of each list
	options    []string       // each is present in half of the rounds
	add        func(s *specs)
}

// specs holds the inputs and the result of a shape.
type specs struct {
	n       map[string]int  // the length of each list
	has     map[string]bool // the options
	version int             // a shape uses it so that two versions replace each other in the proxies

	mesh, provider, gateway, web object // a shape may modify these documents
	others                       strings.Builder
}

func (s *specs) put(kind, name string, spec object) { s.others.WriteString(document(kind, name, spec)) }

// yaml returns the documents of all namespaces.
func (sh shape) yaml(n map[string]int, has map[string]bool, version int) string {
	s := &specs{n: n, has: has, version: version, mesh: object{"trustDomain": trustDomain}, provider: provider(), gateway: gateway()}
	s.web = object{"serves": s.ports("http")}
	if sh.add != nil {
		sh.add(s)
	}
	return document("Mesh", "mesh/mesh", s.mesh) + document("IdentityProvider", "mesh/corp", s.provider) + document("EdgeGateway", "edge/public", s.gateway) +
		document("Workload", "shop/web", s.web) + document("Workload", "bank/teller", object{}) + redirect("one.example") + s.others.String()
}

// repeatedText returns about how much text the lists "documents" and "rules" add, without generating all of it.
func (sh shape) repeatedText(n map[string]int, has map[string]bool) int {
	size := func(documents int) int {
		return len(sh.yaml(with(n, map[string]int{"documents": documents, "rules": 1}), has, 0))
	}
	return (size(2) - size(1)) * n["documents"] * max(1, n["rules"])
}

func (s *specs) portNames() []string { return numbered("p%d", max(1, s.n["ports"])) }

func (s *specs) ports(protocol string) []object {
	return each(len(s.portNames()), func(i int) object {
		return object{"name": s.portNames()[i], "port": 8000 + i, "protocol": protocol}
	})
}

func (s *specs) allowSlashes(port object) object {
	if s.has["slashes"] {
		port["encodedSlashes"] = "allow"
	}
	return port
}

// text returns n characters that depend on the version.
func (s *specs) text(n int) string { return strings.Repeat(string(rune('a'+s.version)), max(1, n)) }

// callers declares workloads in shop, and returns their names.
func (s *specs) callers(n int) []string {
	for _, name := range numbered("shop/c%d", n) {
		s.put("Workload", name, object{})
	}
	return numbered("c%d", n)
}

// backends declares workloads in shop that the given callers may call, and returns their names.
func (s *specs) backends(n int, from object) []string {
	names := numbered("b%d", n)
	for i, name := range names {
		ports := s.ports("http")
		ports[0]["timeout"] = fmt.Sprint(100+i+s.version, "s") // services with equal settings would share their routes
		s.put("Workload", "shop/"+name, object{"serves": ports})
		if i%256 == 0 {
			s.put("Grant", "shop/to-"+name, object{"from": from, "to": object{"services": names[i:min(n, i+256)], "ports": s.portNames()}})
		}
	}
	return names
}

func (s *specs) paths(prefix string, n int) []string {
	suffix := ""
	if s.has["wildcards"] {
		suffix = "/*/x/*"
	}
	if s.has["prefixes"] {
		suffix += "/**"
	}
	return numbered(prefix+"/%d"+s.text(s.n["path length"])+suffix, n)
}

func (s *specs) matches(format string, names, values int) object {
	out := object{}
	for _, name := range numbered(format, names) {
		out[name] = numbered(s.text(1)+"%d", values)
	}
	return out
}

// optional returns the fields whose lists were chosen to be long, so that a document is otherwise simple.
func (s *specs) optional(into object, lists []string, fields object) {
	for _, name := range lists {
		if s.n[name] > 1 {
			maps.Copy(into, fields)
		}
	}
}

// grants adds Grants with the conditions that every kind of HTTP service supports.
func (s *specs) grants(from object, to func() object) {
	for i := range s.n["documents"] {
		target, when := to(), object{}
		target["paths"] = s.paths(fmt.Sprint("/g", i), s.n["paths"])
		s.optional(target, list("methods"), object{"methods": each(s.n["methods"], func(i int) string { return fmt.Sprintf("M%c%c", 'A'+i/26, 'A'+i%26) })})
		s.optional(target, list("exceptions", "excepted paths"), object{
			"except": each(s.n["exceptions"], func(j int) object {
				return object{"paths": numbered(fmt.Sprint("/x/", j, "/%d"), s.n["excepted paths"])}
			}),
			"paths": append(s.paths(fmt.Sprint("/g", i), min(255, s.n["paths"])), "/x/**"),
		})
		name := "x%d" + strings.Repeat("-h", s.n["header words"])
		s.optional(when, list("headers", "header values", "header words"), object{"headers": s.matches(name, s.n["headers"], s.n["header values"])})
		s.optional(when, list("ranges"), object{"sourceCIDRs": numbered("10.%d.0.0/24", s.n["ranges"])})
		s.optional(when, list("expression"), object{"cel": strings.Join(numbered("request.host=='%d'", s.n["expression"]), "||")})
		s.optional(when, list("windows"), object{"windows": each(s.n["windows"], func(i int) object {
			return object{"zone": "Europe/Berlin", "days": list("mon"), "start": fmt.Sprintf("22:%02d", i), "end": "06:00"}
		})})
		g := object{"from": from, "to": target}
		if len(when) > 0 {
			g["when"] = when
		}
		s.put("Grant", fmt.Sprint("shop/g", i), g)
	}
}

func (s *specs) users() object {
	return object{"provider": "corp", "subjects": numbered(s.text(8)+"%d", s.n["subjects"])}
}

func (s *specs) routeRule(prefix string, to []object) object {
	rule := object{"paths": s.paths(prefix, s.n["paths"]), "to": to}
	s.optional(rule, list("parameters", "parameter length"), object{"query": s.matches("%d"+s.text(s.n["parameter length"]), s.n["parameters"], 1)})
	s.optional(rule, list("headers", "header values"), object{"headers": s.matches("x-h-%d", s.n["headers"], s.n["header values"])})
	changes := object{}
	for _, name := range numbered("x-set-%d", s.n["header changes"]) {
		changes[name] = s.text(s.n["value length"])
	}
	s.optional(rule, list("header changes", "value length"), object{"responseHeaders": object{"set": changes}})
	if s.has["retries"] {
		rule["retry"] = object{"attempts": 2}
	}
	return rule
}

func with(limits, more map[string]int) map[string]int {
	out := maps.Clone(limits)
	maps.Copy(out, more)
	return out
}

var (
	grantLimits = map[string]int{
		"documents": 200, "paths": 256, "path length": 500, "methods": 256, "exceptions": 64, "excepted paths": 64, "headers": 16, "header values": 1024,
		"header words": 30, "expression": 90, "windows": 16,
	}
	ruleLimits = map[string]int{
		"paths": 64, "path length": 1900, "backends": 16, "parameters": 16, "parameter length": 250, "headers": 16, "header values": 500,
		"header changes": 32, "value length": 1000,
	}
	fromGateway = object{"gateways": list("edge/public"), "anonymous": true}
	fromBank    = object{"workloads": list("bank/teller")}
	exception   = object{"owner": "test", "reason": "a test", "until": "2099-01-01T00:00:00Z"}
)

var shapes = []shape{
	{
		"Grant", "for workloads", with(grantLimits, map[string]int{"callers": 1024, "subjects": 1024, "ranges": 256, "ports": 32}),
		list("wildcards", "prefixes", "slashes", "users"), func(s *specs) {
			for _, port := range s.web["serves"].([]object) {
				s.allowSlashes(port)
			}
			from := object{"workloads": s.callers(s.n["callers"])}
			if s.has["users"] || s.n["subjects"] > 1 {
				from["users"] = s.users()
			}
			s.grants(from, func() object { return object{"services": list("web"), "ports": s.portNames()} })
		},
	},
	{"Grant", "for people", with(grantLimits, map[string]int{"subjects": 1024, "ranges": 256, "ports": 32}), list("wildcards", "prefixes"), func(s *specs) {
		s.grants(object{"gateways": list("edge/public"), "users": s.users()}, func() object { return object{"services": list("web"), "ports": s.portNames()} })
	}},
	{"Grant", "for TCP", map[string]int{"documents": 200, "callers": 1024, "ranges": 256, "windows": 16, "ports": 32}, nil, func(s *specs) {
		s.web["serves"] = s.ports("tcp")
		callers := s.callers(s.n["callers"])
		for i := range s.n["documents"] {
			when := object{"sourceCIDRs": numbered(fmt.Sprintf("10.%%d.%d.0/24", s.version), s.n["ranges"])}
			s.optional(when, list("windows"), object{"windows": each(s.n["windows"], func(i int) object {
				return object{"zone": "UTC", "start": fmt.Sprintf("22:%02d", i), "end": "06:00"}
			})})
			s.put("Grant", fmt.Sprint("shop/g", i), object{"from": object{"workloads": callers}, "to": object{"services": list("web"), "ports": s.portNames()}, "when": when})
		}
	}},
	{"Grant", "for an external service", with(grantLimits, map[string]int{"callers": 1024}), list("wildcards", "prefixes", "slashes"), func(s *specs) {
		s.put("Service", "shop/api", object{"external": s.allowSlashes(object{"hosts": list("api.example"), "port": 443, "via": "edge/public"})})
		s.grants(object{"workloads": append(s.callers(s.n["callers"]-1), "bank/teller")}, func() object { return object{"services": list("api")} })
	}},
	{
		"EdgeRoute", "", with(ruleLimits, map[string]int{"documents": 256, "hosts": 256, "rules": 1024, "origins": 256}),
		list("wildcards", "prefixes", "retries", "shared hosts", "rate limits", "rewrites", "fallback"), func(s *specs) {
			to := each(s.n["backends"], func(i int) object { return object{"service": fmt.Sprint("b", i)} })
			s.backends(len(to), fromGateway)
			for i := range s.n["documents"] {
				rules := each(s.n["rules"], func(j int) object {
					rule := s.routeRule(fmt.Sprint("/", i, "-", j), to)
					if s.has["rate limits"] {
						rule["requestsPerMinute"] = 100 + j
					}
					if s.has["rewrites"] {
						rule["rewrite"] = object{"path": "/new"}
					}
					return rule
				})
				if s.has["fallback"] && i == 0 && len(rules) < 1024 {
					rules = append(rules, object{"to": to})
				}
				hosts := fmt.Sprint("r", i, "-%d.corp.example")
				if s.has["shared hosts"] {
					hosts = "h%d.corp.example"
				}
				route := object{"gateways": list("edge/public"), "hosts": numbered(hosts, s.n["hosts"]), "schemes": list("http"), "rules": rules}
				s.optional(route, list("origins"), object{"cors": object{"origins": numbered("https://o%d.example", s.n["origins"]), "credentials": true}})
				s.put("EdgeRoute", fmt.Sprint("shop/r", i), route)
			}
		},
	},
	{"ServiceRoute", "", with(ruleLimits, map[string]int{"documents": 256, "rules": 64, "ports": 32}), list("wildcards", "prefixes", "retries"), func(s *specs) {
		for _, name := range s.backends(s.n["documents"], fromBank) {
			to := each(s.n["backends"], func(i int) object { return object{"service": name, "subset": fmt.Sprint("v", i)} })
			s.put("ServiceRoute", "shop/"+name, object{"service": name, "rules": each(s.n["rules"], func(j int) object { return s.routeRule(fmt.Sprint("/", j), to) })})
		}
	}},
	{"Service", "external", map[string]int{"documents": 256, "hosts": 64, "external ports": 32}, list("gateway", "passthrough", "wildcards"), func(s *specs) {
		names := numbered("e%d", s.n["documents"])
		for _, name := range names {
			hosts := numbered("h%d."+name+".example", s.n["hosts"])
			if s.has["wildcards"] {
				hosts[0] = "*." + name + ".example"
			}
			e := object{
				"hosts": hosts, "ports": each(s.n["external ports"], func(i int) int { return 7000 + i }), "maxConnections": 100 + s.version,
				"tls": object{"passthrough": s.has["passthrough"]},
			}
			if s.has["gateway"] {
				e["via"] = "edge/public"
			}
			s.put("Service", "shop/"+name, object{"external": e})
		}
		s.put("Grant", "shop/out", object{"from": object{"workloads": list("web", "bank/teller")}, "to": object{"services": names}})
	}},
	{"Service", "for a whole namespace", map[string]int{"documents": 256, "callers": 2000, "hosts": 64}, nil, func(s *specs) {
		s.callers(s.n["callers"])
		names := numbered("e%d", s.n["documents"])
		for _, name := range names {
			s.put("Service", "shop/"+name, object{"external": object{"hosts": numbered(s.text(1)+"%d."+name+".example", s.n["hosts"]), "port": 443, "via": "edge/public"}})
		}
		s.put("Grant", "shop/out", object{"from": object{"namespaces": list("shop")}, "to": object{"services": names}})
	}},
	{"Service", "in the mesh", map[string]int{"documents": 256, "members": 63, "aliases": 64, "ports": 32}, nil, func(s *specs) {
		members, names := append(s.backends(s.n["members"], fromBank), "web"), numbered("s%d", s.n["documents"])
		for _, name := range names {
			s.put("Service", "shop/"+name, object{"workloads": members, "aliases": numbered(s.text(1)+"%d."+name+".shop.corp", s.n["aliases"])})
		}
		s.mesh["dnsSuffixes"] = []object{{"suffix": "shop.corp", "namespace": "shop"}}
		s.put("Grant", "shop/in", object{"from": fromBank, "to": object{"services": names, "ports": s.portNames()}})
	}},
	{"Workload", "", map[string]int{"documents": 2000, "ports": 32, "hosts": 256}, list("gateway"), func(s *specs) {
		for _, port := range s.web["serves"].([]object) {
			port["hosts"] = numbered(s.text(1)+"%d.example", s.n["hosts"])
		}
		if s.has["gateway"] {
			s.backends(s.n["documents"], fromGateway)
		} else {
			s.backends(s.n["documents"], fromBank)
		}
	}},
	{"Block", "", map[string]int{"documents": 200, "callers": 1024, "subjects": 1024, "ports": 32}, nil, func(s *specs) {
		s.put("Grant", "shop/all", object{"from": object{"namespaces": list("shop")}, "to": object{"services": list("web"), "ports": s.portNames()}})
		for i := range s.n["documents"] {
			prefix := fmt.Sprint(s.text(1), i, "-%d")
			s.put("Block", fmt.Sprint("shop/users-", i), object{"reason": "a test", "services": list("web"), "users": object{"provider": "corp", "subjects": numbered(prefix, s.n["subjects"])}})
			s.put("Block", fmt.Sprint("shop/callers-", i), object{"reason": "a test", "spiffeIDs": numbered("spiffe://"+trustDomain+"/ns/shop/sa/"+prefix, s.n["callers"])})
		}
	}},
	{"Exception", "", map[string]int{"documents": 200, "peers": 64, "ports": 32}, nil, func(s *specs) {
		for _, port := range s.portNames() {
			for i := range s.n["documents"] {
				e := object{"finding": "plaintext", "subject": "web:" + port, "peers": numbered(fmt.Sprint("10.", i, ".%d.", s.version, "/32"), s.n["peers"])}
				maps.Copy(e, exception)
				s.put("Exception", fmt.Sprint("shop/", port, "-", i), e)
			}
		}
	}},
	{"Credential", "", map[string]int{"documents": 256, "hosts": 64, "scopes": 64}, nil, func(s *specs) {
		names := numbered("e%d", s.n["documents"])
		for _, name := range names {
			hosts := numbered("h%d."+name+".example", s.n["hosts"])
			s.put("Credential", "shop/"+name, object{"hosts": hosts, "oauth": object{"tokenURL": "https://id.example/token", "clientID": s.text(8), "scopes": numbered("s%d", s.n["scopes"])}})
			s.put("Service", "shop/"+name, object{"external": object{"hosts": hosts, "port": 443, "credential": name}})
		}
		s.put("Grant", "shop/out", object{"from": object{"workloads": list("web")}, "to": object{"services": names}})
	}},
	{"Assertion", "", map[string]int{"tests": 4096, "statements": 256, "callers": 1024, "paths": 256}, list("wildcards", "prefixes"), func(s *specs) {
		callers := s.callers(s.n["callers"])
		s.put("Grant", "shop/g", object{"from": object{"workloads": callers}, "to": object{"services": list("web"), "paths": s.paths("/open", s.n["paths"])}})
		s.put("Assertion", "shop/a", object{
			"tests": each(s.n["tests"], func(i int) object {
				return object{"as": object{"workload": "c0"}, "request": fmt.Sprint("GET web /closed/", i), "want": "deny"}
			}),
			"never": each(s.n["statements"], func(i int) object {
				return object{"from": object{"workloads": callers}, "to": object{"services": list("web"), "paths": s.paths(fmt.Sprint("/closed", i), s.n["paths"])}}
			}),
		})
	}},
	{"EdgeGateway", "", map[string]int{"listeners": 1000, "namespaces": 1024, "ranges": 256}, nil, func(s *specs) {
		s.gateway["listeners"] = append(s.gateway["listeners"].([]object), each(s.n["listeners"], func(i int) object {
			return object{
				"host": fmt.Sprint("*.", s.text(1), i, ".example"), "scheme": "http", "port": gatewayPort + 1, "namespaces": numbered("n%d", s.n["namespaces"]),
				"trustedHops": 1, "loadBalancerCIDRs": numbered("10.%d.0.0/24", s.n["ranges"]),
			}
		})...)
	}},
	{"IdentityProvider", "", map[string]int{"audiences": 64, "claims": 16, "claim values": 1024, "ports": 32}, nil, func(s *specs) {
		s.provider["audiences"] = numbered(s.text(1)+"%d", s.n["audiences"])
		s.provider["claims"] = each(s.n["claims"], func(i int) object {
			return object{"name": fmt.Sprint("c", i), "kind": list("words", "string", "list")[i%3]}
		})
		users := object{"provider": "corp", "claims": s.matches("c%d", s.n["claims"], s.n["claim values"])}
		s.put("Grant", "shop/g", object{"from": object{"workloads": list("bank/teller"), "users": users}, "to": object{"services": list("web"), "ports": s.portNames()}})
	}},
	{"Segment", "", with(grantLimits, map[string]int{"callers": 1024, "ports": 32}), list("wildcards", "prefixes"), func(s *specs) {
		s.callers(s.n["callers"])
		s.put("Segment", "mesh/callers", object{"workloads": numbered("shop/c%d", s.n["callers"])})
		s.grants(object{"segments": list("callers")}, func() object { return object{"services": list("web"), "ports": s.portNames()} })
	}},
	{"Mesh", "", with(grantLimits, map[string]int{"aliases": 8, "callers": 1024}), list("wildcards", "prefixes"), func(s *specs) {
		s.mesh["trustDomainAliases"] = numbered("old%d.example", s.n["aliases"])
		s.grants(object{"workloads": s.callers(s.n["callers"])}, func() object { return object{"services": list("web")} })
	}},
}
