//go:build kubernetes

package kubernetes_test

import (
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/pebble"
)

// certificates has cert-manager issue and renew certificates over HTTP-01. The Issuer is the one that cert-manager documents,
// so its routes attach to every listener, and its solver pods have the namespace's default service account.
func (s *site) certificates(t *testing.T) {
	const blog = "blog.shop.example"
	ca := pebble.Start(s.test, pebble.Config{Host: "127.0.0.1", Nameserver: zoneServer})
	s.roots.AppendCertsFromPEM([]byte(ca.Root))
	s.daemon(t, nil, "cert-manager", "--solver-image=test.local/acmesolver:1", "--nameserver="+zoneServer)
	issuer := fmt.Sprintf("---\n{apiVersion: cert-manager.io/v1, kind: Issuer, metadata: {namespace: edge, name: letsencrypt}, spec: {acme: {server: %q, caBundle: %s, "+
		"privateKeySecretRef: {name: account}, solvers: [{http01: {gatewayHTTPRoute: {parentRefs: [{kind: Gateway, namespace: edge, name: public}]}}}]}}}\n",
		ca.Directory, base64.StdEncoding.EncodeToString([]byte(ca.CA)))

	// Without the chart's value, the challenge fails, but the site does not.
	stop := s.load(t)
	run(t, piped("kubectl apply -f -", issuer+publicGatewayWith(siteHost)))
	eventually(t, "kubectl -n edge get httproutes -o 'jsonpath={.items[*].status.parents[*].conditions[*].message}'", "set the Helm value gatewayAPI.certManager")
	run(t, upgradeChart("--set gatewayAPI.certManager=true"))
	first := s.await(t, "https://"+siteHost, "200 first")
	stop("first")

	// A second site has only HTTPS. The gateway's owners redirect plain requests, and forbid pods with privileges.
	s.urls = append(s.urls, "https://"+siteHost)
	stop = s.load(t)
	redirect := gatewayObject("HTTPRoute", "https", "{parentRefs: [{name: public, sectionName: http}], rules: [{filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]}]}")
	run(t, "kubectl label namespace edge pod-security.kubernetes.io/enforce=restricted ztmesh.dev/inject=true\n"+
		piped("kubectl apply -f -", publicGatewayWith(siteHost, blog)+strings.Replace(redirect, "namespace: store", "namespace: edge", 1)+
			gatewayObject("HTTPRoute", "blog", "{parentRefs: [{namespace: edge, name: public, sectionName: "+blog+"}], hostnames: ["+blog+"], rules: ["+siteRule+"]}")))
	s.await(t, "https://"+blog, "200 first")
	s.await(t, "http://"+blog, "302")
	stop("first")

	// "cmctl renew" sets the same condition.
	s.urls = append(s.urls, "https://"+blog)
	stop = s.load(t)
	run(t, "kubectl -n edge wait certificates --all --for condition=Ready --timeout 5m; kubectl -n edge patch certificate "+siteHost+
		` --subresource status --type json -p '[{"op": "add", "path": "/status/conditions/-", "value": {"type": "Issuing", "status": "True", "reason": "ManuallyTriggered"}}]'`)
	until(t, "the gateway serves a new certificate", func() error {
		if s.await(t, "https://"+siteHost, "200 first") == first {
			return errors.New("it serves the first one")
		}
		return nil
	})
	eventually(t, "kubectl -n edge get pods,httproutes -o name | grep -c solver", "^0$")
	eventually(t, "ztctl get edgeroutes | grep -c solver", "^0$")
	run(t, "kubectl label namespace edge pod-security.kubernetes.io/enforce- ztmesh.dev/inject-")
	stop("first")
	expect(t, "kubectl -n edge get challenges,orders -o 'jsonpath={.items[*].status.state}'", "^valid( valid)*$")

	s.urls = s.urls[:2]
	run(t, "kubectl -n store delete httproute blog")
}
