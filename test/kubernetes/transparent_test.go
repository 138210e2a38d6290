//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

// outcomes returns a script that repeats calls from a pod, and prints each distinct outcome once.
func outcomes(from string, calls ...string) string {
	var all []string
	for _, c := range calls {
		all = append(all, slices.Repeat([]string{c}, 12)...)
	}
	return call(from, all...) + " | LC_ALL=C sort -u"
}

// except adds plaintext Exceptions for ports of store/db, and waits until they are enforced. The returned function
// deletes the Exceptions.
func except(t *testing.T, name string, ports []string, peers ...string) (remove func()) {
	var documents string
	objects := "ztexceptions"
	for _, port := range ports {
		objects += " " + name + "-" + port
		documents += document("Exception", "store/"+name+"-"+port, fmt.Sprintf(`{finding: plaintext, subject: "db:%s", peers: [%s/32], owner: ops, reason: test, until: %q}`,
			port, strings.Join(peers, "/32, "), time.Now().Add(time.Hour).UTC().Format(time.RFC3339)))
	}
	run(t, piped("kubectl apply -f -", documents)+"kubectl -n store wait "+objects+" --for condition=Enforced --timeout 5m")
	return func() { run(t, "kubectl -n store delete "+objects) }
}

// addresses checks calls to the addresses of pods, and the addresses that the applications see.
func addresses(t *testing.T) {
	orders, ordersIP := podOf(t, "orders")
	_, webIP := podOf(t, "web")
	expect(t, outcomes("deploy/web", "GET http://"+ordersIP+":8080/orders/7"), "^200 "+orders+" as "+ordersIP+":8080$")
	expect(t, call("deploy/web", "GET http://"+ordersIP+":8080/admin", "GRPC "+ordersIP+":9090"), "^403 .*\nOK$")
	expect(t, call("db-0", "GET http://"+ordersIP+":8080/orders/7"), "^403 ")
	agree(t, "deploy/web", "GET http://"+ordersIP+":8080/orders/7")
	agree(t, "db-0", "GET http://"+ordersIP+":8080/orders/7")

	expect(t, call("deploy/web", "GET http://db-0.db:8080/caller"), "^200 "+webIP+"$")
	expect(t, call("deploy/web", "GET http://db-0.db:8081/"), "^200 db-0 on its own address$")
}

// services checks session affinity, and EndpointSlices that are written by hand and differ in their target ports.
func services(t *testing.T) {
	eventually(t, outcomes("deploy/web", "GET http://sticky:8080/", "TCP sticky:5432"), `^200 db-\d as sticky:8080\nhello db-\d$`)

	var objects string
	for port, pod := range map[int]string{8080: "db-0", 8081: "db-1"} {
		objects += fmt.Sprintf(`---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: manual-%d, labels: {kubernetes.io/service-name: manual}},
  addressType: IPv4, ports: [{port: %[1]d}], endpoints: [{addresses: [%s]}]}
`, port, addressOf(t, pod))
	}
	run(t, piped("kubectl -n store apply -f -", objects))
	eventually(t, outcomes("deploy/web", "GET http://manual/"), "^200 db-0 as manual\n200 db-1 on its own address$")
	eventually(t, outcomes("db-0", "GET http://manual/"), "^200 db-0 as manual$") // the grant covers only one of the ports
	agree(t, "db-0", "GET http://manual/")
	run(t, piped("kubectl -n store delete -f -", objects))
}

// outsideCallers checks that callers without a sidecar work under an Exception as they would without the mesh.
func outsideCallers(t *testing.T) {
	plain, db := addressOf(t, "plain"), addressOf(t, "db-0")
	alongside( // each call waits ten seconds, until the proxy stops waiting for a TLS handshake
		func() { expect(t, call("plain", "TCP "+db+":5432"), "^failed") },
		func() { agree(t, "plain", "TCP "+db+":5432") },
	)
	eventually(t, "ztctl denied -n store", plain+`\b`)

	remove := except(t, "outside", []string{"http", "sql", "tls"}, plain)
	eventually(t, call("plain", "GET http://"+db+":8080/ www.shop.example", "GET http://"+db+":8080/caller", "GET https://"+db+":8443/", "TCP "+db+":5432"),
		"^200 db-0 as www.shop.example\n200 "+plain+"\n200 db-0 as "+db+":8443\nhello db-0$")
	expect(t, call("deploy/web", "TCP db-0.db:5432"), "^hello db-0$")
	agree(t, "plain", "GET https://"+db+":8443/")
	remove()
}

// migration adds the first sidecar to a Service and removes it again. The Service selects the pod "legacy", which
// has the service account of store/db but no sidecar, and the pod "plain", which has another service account.
func migration(t *testing.T) {
	_, web := podOf(t, "web")
	legacy, both := addressOf(t, "legacy"), []string{"GET http://mixed:8080/", "TCP mixed:5432"}
	const onlyLegacy, nobody = "^200 legacy as mixed:8080\nhello legacy$", "^503 .*\nfailed.*$"
	remove := except(t, "migration", []string{"http", "sql"}, web, addressOf(t, "db-0"))

	// Before the rollout, only callers that refuse other destinations need the Exception.
	eventually(t, outcomes("db-0", both...), onlyLegacy)
	eventually(t, call("db-0", "GET http://"+legacy+":8080/", "TCP "+legacy+":5432"), "^200 legacy .*\nhello legacy$")
	expect(t, call("db-1", "GET http://"+legacy+":8080/", "TCP "+legacy+":5432"), nobody)
	eventually(t, call("deploy/orders", both[0]), "^403 ")

	run(t, "kubectl -n store label pod db-1 tier=mixed")
	eventually(t, outcomes("deploy/web", both...), "^200 db-1 as mixed:8080\n200 legacy as mixed:8080\nhello db-1\nhello legacy$")
	eventually(t, outcomes("db-1", both...), "^200 db-1 as mixed:8080\nhello db-1$") // outside the Exceptions' peers
	expect(t, "ztctl audit -n store -o json", "(?s)no-sidecar.*main/store/mixed selects the pods at "+legacy)

	run(t, "kubectl -n store label pod db-1 tier-")
	eventually(t, outcomes("deploy/web", both...), onlyLegacy)
	agree(t, "deploy/web", both[0])
	run(t, "ztctl block store/db --name migration --reason test")
	eventually(t, call("db-0", both...), nobody)
	run(t, "ztctl unblock store/migration")
	eventually(t, outcomes("db-0", both...), onlyLegacy)

	held := start(t, inPod("deploy/web")+"hold mixed:5432")
	remove()
	eventually(t, call("deploy/web", both...), nobody)
	agree(t, "deploy/web", both[1])
	expectCut(t, held(), 0)
}
