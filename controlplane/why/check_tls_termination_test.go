package why_test

import (
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestDistrustNeedsAnAlert checks that a connection without a request does not prove that the client distrusts the instance CA.
func TestDistrustNeedsAnAlert(t *testing.T) {
	for _, tt := range []struct{ detail, state, text string }{
		{"TLS_error:|268436504:SSL_routines:OPENSSL_internal:TLSV1_ALERT_UNKNOWN_CA", "wrong", "does not trust the instance CA"},
		{"closed without a request", "unknown", "may only have tested the connection, or may not trust the instance CA"},
	} {
		f := newOutbound(t)
		f.put("Workload", "web", "instanceCA: {}, terminateTLS: [stripe]")
		f.proxies["web"][0].TerminatesTls = true
		f.readings["web1"].Clusters = append(f.readings["web1"].Clusters, &ztv1.ClusterReading{
			Name:    xds.FailureQuery{Service: xds.HandshakeFailures, Host: "api.stripe.example", Port: 443}.Reading(),
			Failure: &ztv1.ConnectFailure{Detail: tt.detail, Count: 1, Last: timestamppb.New(now)},
		})
		f.wantCheck(t, "web", "https://api.stripe.example/", tt.state, tt.text)
	}
}
