package onboard

import "testing"

func TestPortChanges(t *testing.T) {
	var (
		twin    = document("Workload shop/api", "attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 8080, protocol: http}]") + document("Service shop/both", "workloads: [api, web]")
		owned   = document("Mesh mesh/mesh", "trustDomain: a.example, kubernetes: [{name: main, owns: [shop]}]")
		foreign = document("Assertion ops/a", "tests: [{as: {workload: shop/default}, request: GET shop/web /, want: deny}]")
		scraper = document("Workload shop/node", "serves: [{name: metrics, port: 9100, protocol: http}]") +
			document("Grant mesh/scrape", "from: {workloads: [shop/default]}, to: {allServices: true, ports: [metrics], methods: [GET]}")
	)
	gains := func(port string) string { return deployment("web", "web", "ports: [{"+port+"}]") }
	for _, test := range []struct {
		name, stored, pods string
		ports              []PortSetting
		want               []string
		note               string
	}{
		{
			"a protocol that rules out fields", webGrant, gains("containerPort: 5432"),
			[]PortSetting{{"web", 8080, "tcp"}},
			[]string{"default", "web 8080/http 5432/tcp"},
			"warning: port 8080 of Workload shop/web stays http, because the change conflicts with Workload shop/web (spec.serves[0].timeout",
		},
		{
			"all Workloads of a Service", twin, webPods + deployment("api", "api", "image: api"),
			[]PortSetting{{"web", 8080, "http2"}, {"api", 8080, "http2"}},
			[]string{"api 8080/http2", "default", "web 8080/http2"},
			"",
		},
		{"a lower HTTP port", webGrant, gains("name: http, containerPort: 3000"), nil, []string{"default", "web 8080/http 3000/tcp"}, "would receive the calls that name no port"},
		{"a name that a Grant for all services uses", scraper, gains("name: metrics, containerPort: 9000"), nil, []string{"default", "node 9100/http", "web 8080/http 9000/tcp"}, ""},
		{"a reference in another namespace", foreign, gains("containerPort: 5432"), nil, []string{"default", "web 8080/http 5432/tcp"}, "changes Assertion ops/a in another namespace"},
		{"a reference with another owner", owned + foreign, gains("containerPort: 5432"), nil, []string{"default", "web 8080/http"}, "does not get port 5432 of Deployment shop/web, because the change conflicts with Assertion ops/a"},
		{"an imported Workload without attest", document("Workload shop/api", ""), deployment("api", "api", "image: api"), nil, []string{"api", "api-2", "default", "web 8080/http"}, "add attest: {kubernetes: {cluster: main}}"},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := run(t, test.pods, Options{Online: true, Stored: parse(t, webWorkload+test.stored), Ports: test.ports})
			equal(t, "ports", ports(r), test.want)
			wantNotes(t, r, test.note)
		})
	}
}
