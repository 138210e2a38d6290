package gatewayapi

import "testing"

func TestHostBelongsToOneNamespace(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("bank/r", onPublic, "'*.example'", below("/", toV1)), httpRoute("shop/r", onPublic, "a.example", below("/shop", toV1)))
	w.wantRouted("https://a.example/", "404", "https://b.example/", "bank/web:v1")
	w.put(httpRoute("bank/r", onPublic, "a.example", below("/", toV1))) // its age does not help the route
	w.wantStatus("HTTPRoute bank/r", "Accepted=False HostnameConflict namespace shop has the host a.example")
	w.wantRouted("https://a.example/", "404", "https://a.example/shop", "shop/web:v1")

	w.put(httpRoute("edge/r", onPublic, "a.example", below("/", toV2)))
	w.wantRouted("https://a.example/shop", "edge/web:v2")
	w.put("HTTPRoute edge/r", "HTTPRoute shop/r")
	w.wantRouted("https://a.example/shop", "bank/web:v1")
}

func TestSharedHosts(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", onPublic, "a.example", below("/shop", toV1)), httpRoute("bank/r", onPublic, "a.example", below("/bank", toV1)))
	w.objects[parseKey("Gateway edge/public")].object.SetAnnotations(map[string]string{SharedHostsAnnotation: "b.example, a.example"})
	w.banned = "shop/web"
	w.put("HTTPRoute bank/r")
	w.wantRouted("https://a.example/shop", "shop/web:v1") // the rejected route stays where it is
	w.banned = ""
	w.put(httpRoute("bank/r", onPublic, "a.example", below("/bank", toV1)))
	w.wantRouted("https://a.example/shop", "shop/web:v1", "https://a.example/bank", "bank/web:v1")
	w.put(httpRoute("bank/r", onPublic, "a.example", unsupported))
	w.wantRouted("https://a.example/bank", "bank/web:v1")
	w.put(public(plainListener, tlsListener))
	w.wantRouted("https://a.example/shop", "shop/web:v1", "https://a.example/bank", "404")
}

// TestRedirectsAndChallenges checks that the usual routes of a gateway's owners do not take the sites down.
func TestRedirectsAndChallenges(t *testing.T) {
	const challenge = "/.well-known/acme-challenge/token"
	for _, listener := range []string{plainListener, "{name: http, protocol: HTTP, port: 80}"} {
		for _, redirected := range []string{"", "a.example"} {
			for _, site := range []string{"", "a.example", "'*.example'"} {
				t.Logf("listener %s, redirect for [%s], site for [%s]", listener, redirected, site)
				w := newWorld(t)
				w.put(public(listener, tlsListener), httpRoute("edge/tls", onHTTP, redirected, "{filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]}"))
				w.put(httpRoute("shop/r", onHTTPS, site, below("/", toV1)))
				w.wantRouted("https://a.example/", "shop/web:v1", "http://a.example/", "redirect")
				for _, solved := range []string{"", "a.example"} {
					for _, parent := range []string{onHTTP, onPublic} {
						w.put(httpRoute("edge/solver", parent, solved, below(challenge, toV2)))
						w.wantRouted("https://a.example/", "shop/web:v1", "http://a.example/", "redirect")
					}
				}
				w.wantRouted("http://a.example"+challenge, "edge/web:v2", "https://a.example"+challenge, "edge/web:v2")
				w.put("HTTPRoute shop/r", httpRoute("bank/r", onHTTPS, site, below("/", toV1)))
				w.wantRouted("https://a.example/", "bank/web:v1", "http://a.example/", "redirect", "http://a.example"+challenge, "edge/web:v2")
			}
		}
	}
}
