package xds_test

import (
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// respondWithQuery responds with the request's query parameters as headers.
func respondWithQuery(w http.ResponseWriter, r *http.Request) {
	for name, values := range r.URL.Query() {
		w.Header()[name] = values
	}
}

func TestLinks(t *testing.T) {
	t.Parallel()
	conf, servers := xdstest.WebConfig(), map[string]netip.AddrPort{}
	conf.Destinations, conf.TCPCalls, conf.ByAddress = nil, nil, true
	conf.Interception = xds.Interception{Mode: xds.InterceptAll, Virtual: "240.77.0.0/16"}
	plain := newPlainServer(t, "127.0.0.1:0", http.HandlerFunc(respondWithQuery))
	add := func(e xds.Egress) {
		server := newExternalServer(t, e.Hosts[0], http.HandlerFunc(respondWithQuery))
		if e.Protocol, e.CA = xds.HTTP, server.ca; e.Plaintext {
			e.CA, server.addr = "", plain
		}
		e.Rules = []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{IDs: []string{conf.ID}}}}
		for name := range e.HostClusters(e.Hosts[0]) {
			servers[name] = server.addr
		}
		conf.Egress = append(conf.Egress, e)
	}
	add(xds.Egress{Service: "shop/api", Hosts: []string{"api.example"}, Port: 443, Ports: []uint32{443, 8443}})
	add(xds.Egress{Service: "shop/open", Hosts: []string{"open.example"}, Port: 443, Passthrough: true, ConnectionGrant: "shop/all"})
	add(xds.Egress{Service: "shop/limited", Hosts: []string{"limited.example"}, Port: 443, Passthrough: true})
	add(xds.Egress{Service: "shop/plain", Hosts: []string{"plain.example"}, Port: 80, Plaintext: true})
	add(xds.Egress{Service: "shop/both-plain", Hosts: []string{"both.example"}, Port: 80, Plaintext: true})
	add(xds.Egress{Service: "shop/both", Hosts: []string{"both.example"}, Port: 443})
	s := newClassifier(t, conf, false, servers)

	const same = ""
	for _, tt := range []struct{ host, header, sent, want string }{ // "\n" separates repeated headers
		{"api.example", "Location", "https://api.example/a?next=https://api.example/#b", "http://api.example/a?next=https://api.example/#b"},
		{"API.example.:443", "Location", "HTTPS://Api.Example.:443", "http://api.example"},
		{"api.example", "Location", "https://api.example:8443?a=%41", "http://api.example:8443?a=%41"},
		{"api.example:8443", "Location", "https://api.example/", "http://api.example/"},
		{"api.example", "Location", "https://api.example:9443/", same},
		{"api.example", "Location", "https://api.example:44/", same},
		{"api.example", "Location", "https://api.example.evil.example/", same},
		{"api.example", "Location", "https://api-example/", same},
		{"api.example", "Location", "https://www.api.example/", same},
		{"api.example", "Location", "https://api.example@evil.example/", same},
		{"api.example", "Location", "https://api.example:443@evil.example/", same},
		{"api.example", "Location", "https://limited.example/", same},
		{"api.example", "Location", "/login?next=https://api.example/", same},
		{"api.example", "Content-Location", "https://api.example/", same},
		{
			"api.example", "Link",
			`<https://api.example/?a=1,2>; rel="next", <https://other.example/>; title="\"<https://api.example/>",<https://api.example>` + "\n</a>\n<https://api.example:8443/>; rel=last",
			`<http://api.example/?a=1,2>; rel="next", <https://other.example/>; title="\"<https://api.example/>",<http://api.example>` + "\n</a>\n<http://api.example:8443/>; rel=last",
		},
		{"api.example", "Link", "<https://api.example/", same},
		{"open.example", "Location", "https://open.example/", same},
		{"limited.example", "Location", "https://limited.example/", "http://limited.example/"},
		{"plain.example", "Location", "https://plain.example/", same},
		{"both.example", "Location", "https://both.example/", "http://both.example:443/"},
		{"both.example:443", "Location", "https://both.example:80/", same},
	} {
		if tt.want == same {
			tt.want = tt.sent
		}
		request := get("GET", tt.host, "/?"+url.Values{tt.header: strings.Split(tt.sent, "\n")}.Encode())
		s.eventually("the header "+tt.header+" from "+tt.host, tt.want, func() string {
			return strings.Join(exchange(s.connect(xds.EgressPort), request).header[tt.header], "\n")
		})
	}

	const redirect = "/?Location=https://api.example/"
	s.eventually("the redirect of an intercepted call", "http://api.example/", func() string {
		return exchange(s.intercepted("203.0.113.1:80"), get("GET", "api.example", redirect)).header.Get("Location")
	})
	s.eventually("the redirect of a request with the scheme https", "https://api.example/", func() string {
		return exchange(s.connect(xds.EgressPort), get("GET", "api.example", "https://api.example"+redirect)).header.Get("Location")
	})
}
