package importer_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/importer"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// TestRandomPolicies compares random policies with their imported specs. ZT_IMPORT_SEEDS sets the number of
// random inputs per product.
func TestRandomPolicies(t *testing.T) {
	first, seeds := int(trial.Seed(t)), trial.Length(t, "ZT_IMPORT_SEEDS", 8, 30)
	for product, policies := range map[string]func(maker) []fields{
		importer.Istio: maker.istio, importer.NetworkPolicy: maker.networkPolicies, importer.Consul: maker.consul,
	} {
		t.Run(product, func(t *testing.T) {
			var sum tally
			covered := func() bool { return sum.denied >= 20*seeds && sum.kept >= 20*seeds && sum.exact >= max(seeds/10, 1) }
			for seed := first; seed < first+seeds || !covered() && seed < first+5*seeds; seed++ {
				m := maker{rand.New(rand.NewPCG(uint64(seed), 0)), seed%2 == 0}
				objects := policies(m)
				if product != importer.Consul && (m.tame || m.IntN(2) > 0) {
					objects = append(objects, m.manifests()...)
				}
				files := []spec.File{{Name: fmt.Sprintf("seed-%d.yaml", seed)}}
				for _, o := range objects {
					raw, err := json.Marshal(o)
					if err != nil {
						t.Fatal(err)
					}
					files[0].Content = fmt.Appendf(files[0].Content, "---\n%s\n", raw)
				}
				o := importer.Options{DefaultAllow: m.IntN(2) == 0, HaveSubjects: m.tame}
				r, err := importer.Import(product, files, o)
				if err != nil {
					t.Fatalf("%v\n%s", err, text(files))
				}
				sum.add(compare(t, product, files, o, r, 400))
			}
			t.Log(sum)
			if !covered() {
				t.Errorf("the policies show too little: %v", sum)
			}
		})
	}
}

type (
	fields = map[string]any
	maker  struct {
		*rand.Rand
		tame bool // avoids features that imports usually drop, so that many imports can be checked for exact equivalence
	}
)

// one returns a random word from words.
func (m maker) one(words string) string { return m.some(words)[0] }

// some returns one or two random words from words. Words after a semicolon are not used if m.tame is set.
func (m maker) some(words string) []string {
	tame, wild, _ := strings.Cut(words, " ; ")
	list := strings.Fields(tame + strings.Repeat(" "+wild, count(!m.tame)))
	m.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
	return slices.Compact(list[:min(len(list), 1+m.IntN(2))])
}

// several returns a random number of items between least and most.
func (m maker) several(least, most int, item func() fields) []fields {
	var out []fields
	for range least + m.IntN(most-least+1) {
		out = append(out, item())
	}
	return out
}

// thin keeps each field with a probability of 1/n.
func (m maker) thin(n int, all fields) fields {
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if m.IntN(n) > 0 {
			delete(all, key)
		}
	}
	return all
}

func (m maker) object(version, kind, namespace string, body fields) fields {
	return fields{"apiVersion": version, "kind": kind, "metadata": fields{"namespace": namespace, "name": fmt.Sprint("p", m.Uint32())}, "spec": body}
}

func (m maker) manifests() []fields {
	var out []fields
	for _, ns := range []string{"shop", "bank"} {
		out = append(out, fields{"apiVersion": "v1", "kind": "Namespace", "metadata": fields{"name": ns, "labels": fields{"team": m.one("red blue")}}})
	}
	for _, p := range [][4]string{{"shop", "web", "v1", "web"}, {"shop", "api", "v1", "api"}, {"shop", "api", "v2", m.one("api-two default ; api api")}, {"bank", "db", "v1", m.one("db default")}} {
		var ports []fields
		if p[1] != "web" {
			ports = []fields{{"name": "main", "containerPort": 8080 + m.IntN(2)}, {"name": "side", "containerPort": 9090}}[:1+m.IntN(2)]
		}
		out = append(out, m.object("apps/v1", "Deployment", p[0], fields{"template": fields{
			"metadata": fields{"labels": fields{"app": p[1], "version": p[2]}},
			"spec":     fields{"serviceAccountName": p[3], "containers": []fields{{"ports": ports}}},
		}}))
	}
	api := m.object("v1", "Service", "shop", fields{"selector": fields{"app": "api"}, "ports": []fields{{"name": m.one("http http tcp other ; grpc"), "port": 80, "targetPort": "main"}}})
	api["metadata"].(fields)["name"] = "api"
	return append(out, api)
}

const (
	somePaths   = "/a /a/ /a/b /A /ab /a/b/c /b / /pkg.S/M /pkg.S/"
	someMethods = "GET GET POST POST DELETE PUT"
	someIssuers = "https://one.example https://two.example"
)

func (m maker) istio() []fields {
	const version = "security.istio.io/v1"
	scoped := func(kind string, body fields) fields {
		if m.IntN(8) == 0 && kind != "PeerAuthentication" {
			body["targetRefs"] = []fields{{"kind": "Service", "name": "api"}}
			return m.object(version, kind, "shop", body)
		}
		if m.IntN(3) > 0 {
			body["selector"] = fields{"matchLabels": []fields{{"app": "api"}, {"app": "api"}, {"app": "db"}, {"version": m.one("v1 v2")}}[m.IntN(4)]}
		}
		return m.object(version, kind, m.one("shop shop shop bank istio-system"), body)
	}
	out := m.several(1, 4, func() fields {
		return scoped("AuthorizationPolicy", fields{"action": m.one("ALLOW ALLOW ALLOW ALLOW ALLOW DENY DENY DENY AUDIT ; DENY CUSTOM"), "rules": m.several(1, 2, m.istioRule)})
	})
	out = append(out, m.several(0, m.IntN(3), func() fields {
		rule := m.thin(8, fields{"fromHeaders": []fields{{"name": "x-jwt"}}, "fromParams": []string{"t"}, "spaceDelimitedClaims": []string{"groups"}})
		rule["issuer"], rule["jwksUri"], rule["audiences"] = m.one(someIssuers), "https://keys.example/", m.some("shop bank")[m.IntN(6)/5:]
		return scoped("RequestAuthentication", fields{"jwtRules": []fields{rule}})
	})...)
	return append(out, m.several(0, m.IntN(2), func() fields {
		mode := func() fields { return fields{"mode": m.one("STRICT PERMISSIVE DISABLE UNSET")} }
		return scoped("PeerAuthentication", fields{"mtls": mode(), "portLevelMtls": m.thin(2, fields{"8080": mode()})})
	})...)
}

func (m maker) istioRule() fields {
	// tests picks one or two random pairs of a field and its possible values.
	tests := func(pairs ...string) fields {
		out := fields{}
		for range 1 + m.IntN(2) {
			i := 2 * m.IntN(len(pairs)/2)
			name := pairs[i]
			if m.IntN(4) == 0 && (!m.tame || name != "requestPrincipals") {
				name = "not" + strings.ToUpper(name[:1]) + name[1:]
			}
			out[name] = m.some(pairs[i+1])
		}
		return out
	}
	const (
		principals = "cluster.local/ns/shop/sa/web cluster.local/ns/shop/sa/api cluster.local/ns/bank/sa/db cluster.local/ns/bank/sa/default cluster.local/ns/shop/* " +
			"cluster.local/ns/shop/sa/a* */sa/web */ns/shop/sa/web *web * cluster.local cluster* cluster.local/* cluster.local/ns/ops/sa/tool ; other.example/ns/shop/sa/web"
		paths = somePaths + " /a/* /a/* /a/b/* /* * */b *.txt /a/{*} /{*}/b /a/{**} /a_* /pkg.S/* ; /a* /a/{**}/c /a/*/c /a%20b /v1/a:b"
		users = "* * https://one.example/* https://one.example/ann https://two.example/bob */ann ; https://one.example/a*"
	)
	return m.thin(1+m.IntN(3), fields{
		"from": m.several(1, 2, func() fields {
			return fields{"source": tests("principals", principals, "principals", principals, "namespaces", "shop bank ops sh* *nk *", "serviceAccounts", "web bank/db",
				"requestPrincipals", users, "ipBlocks", "10.0.0.0/8 10.1.0.0/16 10.1.2.3 fd00::/8")}
		}),
		"to": m.several(1, 2, func() fields {
			return fields{"operation": tests("paths", paths, "paths", paths, "paths", paths, "methods", someMethods+" P* * ; get", "methods", someMethods,
				"ports", "8080 8081 9090 80", "hosts", "* ; api.* other.example")}
		}),
		"when": m.several(0, 1, func() fields {
			key := m.one("request.headers[X-A] request.headers[x-b] request.auth.claims[groups] request.auth.claims[scope] request.auth.claims[a][b] " +
				"request.auth.audiences request.auth.claims[sub] source.namespace ; connection.sni")
			return fields{"key": key, m.one("values values notValues"): m.some("shop ann ; an* *nn *")}
		}),
	})
}

func (m maker) networkPolicies() []fields {
	selector := func(key, values string) fields {
		expression := fields{"key": key, "operator": m.one("In NotIn Exists DoesNotExist")}
		if strings.HasSuffix(expression["operator"].(string), "In") {
			expression["values"] = m.some(values)
		}
		return []fields{{}, {"matchLabels": fields{key: m.one(values)}}, {"matchLabels": fields{key: m.one(values)}}, {"matchExpressions": []fields{expression}}}[m.IntN(4)]
	}
	pods := func() fields {
		return []fields{selector("app", "web api db"), selector("version", "v1 v2")}[m.IntN(4)/3]
	}
	rules := func(peers string) []fields {
		return m.several(0, 2, func() fields {
			return m.thin(1+m.IntN(2), fields{
				peers: m.several(0, 2, func() fields {
					namespaces := []fields{selector("team", "red blue"), selector("kubernetes.io/metadata.name", "shop bank ops")}[m.IntN(2)]
					return []fields{
						{"podSelector": pods()},
						{"podSelector": pods()},
						{"namespaceSelector": namespaces},
						{"podSelector": pods(), "namespaceSelector": namespaces},
						{"podSelector": pods()},
						{"namespaceSelector": namespaces},
						{"ipBlock": fields{"cidr": "10.0.0.0/8"}},
					}[m.IntN(7-count(m.tame))]
				}),
				"ports": m.several(0, 2, func() fields {
					return []fields{
						{"port": 8080}, {"port": 9090, "protocol": "TCP"}, {"port": m.one("main side")}, {"port": 8081, "endPort": 9090}, {"protocol": "TCP"}, {"port": 8080, "protocol": "UDP"},
					}[m.IntN(6-count(m.tame))]
				}),
			})
		})
	}
	return m.several(1, 4, func() fields {
		body := m.thin(2, fields{"egress": rules("to"), "policyTypes": m.some("Ingress Egress")})
		body["podSelector"], body["ingress"] = pods(), rules("from")
		return m.object("networking.k8s.io/v1", "NetworkPolicy", m.one("shop shop bank"), body)
	})
}

func (m maker) consul() []fields {
	services := []string{"default/web default/api default/db default/*", "shop/web shop/api bank/api shop/* bank/* */*"}[m.IntN(2)]
	named := func(service string, f fields) fields {
		f["Namespace"], f["Name"], _ = strings.Cut(service, "/")
		return f
	}
	distinct := func() []string {
		return slices.Compact(slices.Sorted(slices.Values(append(m.some(services), m.some(services)...))))
	}
	out := []fields{{
		"Kind": "jwt-provider", "Name": "one", "Issuer": "https://one.example", "Audiences": []string{"shop"},
		"JSONWebKeySet": fields{"Remote": fields{"URI": "https://keys.example/"}},
	}}
	for _, to := range distinct() {
		var sources []fields
		for _, from := range distinct() {
			source := fields{"Action": m.one("allow allow deny")}
			if !strings.HasSuffix(to, "*") && m.IntN(2) == 0 {
				source = fields{"Permissions": m.several(1, 3, m.permission)}
			}
			if !m.tame {
				maps.Copy(source, m.thin(12, fields{"Peer": "west", "Partition": "other", "SamenessGroup": "all"}))
			}
			sources = append(sources, named(from, source))
		}
		entry := m.thin(10, fields{"JWT": m.jwt()})
		entry["Kind"], entry["Sources"] = "service-intentions", sources
		if out = append(out, named(to, entry)); !strings.HasSuffix(to, "*") && m.IntN(2) == 0 {
			out = append(out, named(to, fields{"Kind": "service-defaults", "Protocol": m.one("http http2 ; grpc tcp")}))
		}
	}
	return out
}

func (m maker) jwt() fields {
	provider := m.thin(2, fields{"VerifyClaims": []fields{{"Path": []string{"perms", "role"}, "Value": m.one("admin user")}}})
	provider["Name"] = m.one("one one ; missing")
	return fields{"Providers": []fields{provider}}
}

func (m maker) permission() fields {
	header := m.thin(3+100*count(m.tame), fields{"Invert": true, "IgnoreCase": true})
	if kind := m.one("Exact Exact Prefix Suffix Contains Present Regex"); kind == "Present" {
		header[kind] = true
	} else if header[kind] = m.one("ann an nn"); kind == "Regex" {
		header[kind], header["IgnoreCase"] = m.one("ann|bob an.* ; [a-z]+"), false
	}
	header["Name"] = m.one("X-A x-b")
	http := m.thin(3, fields{"Methods": m.some(someMethods), "Header": []fields{header}})
	if kind := m.one("PathExact PathPrefix PathPrefix PathRegex"); kind == "PathRegex" {
		http[kind] = m.one(`/a/.* ^/a/[^/]+$ /a|/b .*\.txt .* /(a|b)/c /a/? /a/[^/]+/c ; /a/[0-9]+ /a/.*/c (?i)/a`)
	} else if len(http) == 0 || m.IntN(3) > 0 {
		http[kind] = m.one(map[string]string{"PathExact": somePaths + " ; /v1/a:b", "PathPrefix": "/ /a/ /a/b/ /pkg.S/ ; /a /a/b /v1/a:"}[kind])
	}
	permission := m.thin(10, fields{"JWT": m.jwt()})
	permission["Action"], permission["HTTP"] = m.one("allow allow deny"), http
	return permission
}
