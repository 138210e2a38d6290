//go:build linux

package edge_test

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
)

const (
	certificates      = 200
	addedCertificates = 3
)

// BenchmarkCertificates measures the CPU time that Envoy needs to add a certificate to a port that has many.
func BenchmarkCertificates(b *testing.B) {
	for b.Loop() {
		host := func(i int) string { return fmt.Sprintf("site%d.example", i) }
		documents := map[string]string{}
		var listeners []string
		for i := range certificates + addedCertificates {
			documents[fmt.Sprint("Credential edge/site", i)] = "{hosts: [" + host(i) + "], certificate: {}}"
			listeners = append(listeners, fmt.Sprintf("{host: %s, port: %s, publicPort: 443, namespaces: [wiki], certificate: site%d}, ", host(i), edgetest.Port, i))
		}
		documents["EdgeGateway "+edgetest.Gateway] = strings.Replace(edgetest.GatewaySpec(""), "listeners: [", "listeners: ["+strings.Join(listeners, ""), 1)
		d := &bed{b: b, World: edgetest.New(b, edgetest.Config{Documents: documents})}
		add := func(i int) {
			certificate, key := d.CA.IssuePEM(host(i))
			d.SetCredential(fmt.Sprint("edge/site", i), certificate+key)
		}
		for i := range certificates {
			add(i)
		}
		d.Start(1)
		s := site{host: "wiki.corp.example", gateway: d.proxyOf(d.Gateways[0])}
		open, err := loadgen.Dial(s.address(), &tls.Config{ServerName: s.host, InsecureSkipVerify: true},
			[]loadgen.Request{loadgen.Wire(http.StatusUnauthorized, "GET", s.host, "/")})
		d.check(err)
		var seconds loadgen.Series
		for i := certificates; i < certificates+addedCertificates; i++ {
			d.check(open.Ask())
			before := loadgen.CPU(b, s.gateway.pid)
			add(i)
			d.Until("the gateway presents the certificate", func() bool {
				c, err := tls.Dial("tcp", s.address(), &tls.Config{ServerName: host(i), InsecureSkipVerify: true})
				return err == nil && c.Close() == nil
			})
			d.Change(nil) // includes the work of confirming the change
			seconds = append(seconds, (loadgen.CPU(b, s.gateway.pid) - before).Seconds())
		}
		d.check(open.Ask())
		loadgen.Load{open}.Close()
		_, median, _ := seconds.Quartiles()
		loadgen.Goal(os.Stdout, "edge-one-more-certificate-cpu", median, "s", "<=", 0.2)
		fmt.Printf("seconds of Envoy's CPU time for one more of %d certificates: %s\n", certificates, seconds)
	}
}
