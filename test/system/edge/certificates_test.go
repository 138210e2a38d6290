//go:build components

package edge_test

import (
	"fmt"
	"net/http"
	"strings"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// renewCertificate checks that ztctl credential renew reports success only when every instance has the new certificate.
func (w world) renewCertificate() {
	const host = "renewed.labs.example"
	w.Change(zttest.Documents{"EdgeRoute wiki/renewed": route("", host)})
	for _, n := range w.Networks {
		w.AwaitStatus(http.StatusUnauthorized, n, "https://"+host)
	}
	serial := func(instance int, host string) string {
		w.t.Helper()
		client := w.Networks[instance].Client()
		client.Transport = client.Transport.(*http.Transport).Clone() // an open connection keeps its certificate
		defer client.CloseIdleConnections()
		resp, err := client.Get("https://" + host)
		if err != nil {
			w.t.Fatal(err)
		}
		defer resp.Body.Close()
		return resp.TLS.PeerCertificates[0].SerialNumber.Text(16)
	}
	renew := func(flags ...string) (string, error) {
		return w.TryZtctl(append([]string{"credential", "renew", "edge/public", host}, flags...)...)
	}
	first, bystander := serial(0, host), serial(0, strings.TrimPrefix(lab, "https://"))
	w.wantText(w.Ztctl("credential", "renew", "edge/public", "--dry-run"), first, bystander, "nothing was ordered")
	if _, err := renew("wiki.corp.example"); err == nil || !strings.Contains(err.Error(), `no ACME certificate for "wiki.corp.example"`) {
		w.t.Errorf("renewing a certificate from files: got %v, want an error that names the host", err)
	}

	w.Pebble.Resolve(host)
	// Pebble reuses the authorization for 1% of the orders even if reuse is turned off. Such an order needs no address.
	for order, rejected := 1, false; !rejected; order++ {
		_, err := renew("--timeout", "1s")
		w.Await("the CA to reject or complete the order", func() error {
			status, _ := w.TryZtctl("status")
			if rejected = strings.Contains(status, "could not validate"); !rejected && serial(0, host) == first {
				return fmt.Errorf("ztctl status printed:\n%s", status)
			}
			return nil
		})
		switch {
		case !rejected && order == 4:
			w.t.Fatalf("got %d certificates for a host without an address, want a rejected order", order)
		case !rejected:
			first = serial(0, host)
		case err == nil || !strings.Contains(err.Error(), "no new certificate yet for "+host):
			w.t.Errorf("renewing a host without an address: got %v, want an error that names the host", err)
		}
	}
	if got := serial(0, host); got != first {
		w.t.Errorf("after a failed renewal, the serial number is %s, want %s", got, first)
	}

	w.Pebble.Resolve(host, w.Gateways[0].Address)
	out, err := renew()
	if err != nil {
		w.t.Fatal(err)
	}
	for i := range w.Networks {
		if got := serial(i, host); got == first || !strings.Contains(out, got) {
			w.t.Errorf("instance %d presents the serial number %s, want the new one in %q", i, got, out)
		}
	}
	if got := serial(1, strings.TrimPrefix(lab, "https://")); got != bystander {
		w.t.Errorf("another host has the serial number %s, want %s", got, bystander)
	}

	// A renewal of all hosts leaves no old key for a route that returns.
	w.Change(zttest.Documents{"EdgeRoute wiki/renewed": ""})
	w.wantText(w.Ztctl("credential", "renew", "edge/public", "-o", "json"), "discarded", host)
	if out := w.Ztctl("credential", "renew", "edge/public", "--dry-run", "-o", "json"); strings.Contains(out, host) {
		w.t.Errorf("after renewing all hosts, the servers have %s, want no certificate for %s", out, host)
	}
}
