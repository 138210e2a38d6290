package ca

import (
	"crypto/x509"
	"net"
	"strings"
	"testing"
)

func TestCertifiableHosts(t *testing.T) {
	ranges := func(cidrs ...string) (out []*net.IPNet) {
		for _, cidr := range cidrs {
			_, n, _ := net.ParseCIDR(cidr)
			out = append(out, n)
		}
		return out
	}
	hosts := strings.Fields("ZT.Corp.Example. zt.corp.example corp.example mycorp.example ::ffff:10.0.0.1 fd00::1%eth0 *.corp.example 0.0.0.0 a..b")
	for name, c := range map[string]struct {
		issuers []*x509.Certificate
		want    string
	}{
		"only URI constraints": {[]*x509.Certificate{{PermittedURIDomains: []string{"shop.example"}}}, "10.0.0.1 corp.example fd00::1 mycorp.example zt.corp.example"},
		"a domain":             {[]*x509.Certificate{{PermittedDNSDomains: []string{"CORP.example"}}}, "10.0.0.1 corp.example fd00::1 zt.corp.example"},
		"subdomains":           {[]*x509.Certificate{{PermittedDNSDomains: []string{".corp.example"}}}, "10.0.0.1 fd00::1 zt.corp.example"},
		"no names":             {[]*x509.Certificate{{ExcludedDNSDomains: []string{""}, PermittedIPRanges: ranges("10.0.0.0/8")}}, "10.0.0.1"},
		"no IPv6":              {[]*x509.Certificate{{ExcludedDNSDomains: []string{"example"}, ExcludedIPRanges: ranges("::/0")}}, "10.0.0.1"},
		"two CAs": {[]*x509.Certificate{
			{PermittedDNSDomains: []string{"corp.example"}}, {ExcludedDNSDomains: []string{"zt.corp.example"}, ExcludedIPRanges: ranges("0.0.0.0/0", "::/0")},
		}, "corp.example"},
	} {
		got, omitted := CertifiableHosts(hosts, c.issuers)
		if strings.Join(got, " ") != c.want || len(got)+len(omitted) != len(hosts)-1 {
			t.Errorf("%s: got %q and omitted %q, want %q and one description of each other host", name, got, omitted, c.want)
		}
	}
}
