package xds_test

import (
	"crypto/elliptic"
	"crypto/tls"
	"fmt"
	"net/netip"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestExternalCurves calls servers that accept only one curve for the key exchange, or whose certificate uses that curve.
func TestExternalCurves(t *testing.T) {
	t.Parallel()
	conf, servers := xdstest.WebConfig(), map[string]netip.AddrPort{}
	conf.Destinations, conf.TCPCalls = nil, nil
	add := func(name string, key elliptic.Curve, exchange tls.CurveID) {
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			if exchange == tls.X25519MLKEM768 && version == tls.VersionTLS12 {
				continue
			}
			name := fmt.Sprintf("%s-%x", name, version)
			server := newTLSServer(t, name+".example", echo(), key, &tls.Config{MinVersion: version, MaxVersion: version, CurvePreferences: []tls.CurveID{exchange}})
			conf.Egress = append(conf.Egress, xds.Egress{
				Service: "shop/" + name, Hosts: []string{name + ".example"}, Port: 443, Protocol: xds.HTTP, CA: server.ca,
				Rules: []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{IDs: []string{conf.ID}}}},
			})
			servers[xds.ExternalCluster("shop/"+name, name+".example")] = server.addr
		}
	}
	add("exchange-mlkem", elliptic.P256(), tls.X25519MLKEM768)
	add("exchange-p384", elliptic.P256(), tls.CurveP384)
	add("exchange-p521", elliptic.P256(), tls.CurveP521)
	add("key-p384", elliptic.P384(), tls.X25519)
	add("key-p521", elliptic.P521(), tls.CurveP256)
	s := newClassifier(t, conf, false, servers)
	for _, e := range conf.Egress {
		s.eventually("the status of a call to "+e.Hosts[0], "200", func() string {
			return fmt.Sprint(exchange(s.connect(xds.EgressPort), get("GET", e.Hosts[0], "/")).status)
		})
	}
}
