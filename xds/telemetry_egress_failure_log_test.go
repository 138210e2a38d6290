package xds

import (
	"testing"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

func TestReadRejectedToken(t *testing.T) {
	secret, responded := CredentialSecretName("shop/key", "binding"), durationpb.New(time.Millisecond)
	for _, tt := range []struct {
		name, secret, status string
		firstByte            *durationpb.Duration
		want                 bool
	}{
		{"status 401", secret, "401 -", responded, true},
		{"the gRPC status UNAUTHENTICATED", secret, "200 16", responded, true},
		{"status 403", secret, "403 -", responded, false},
		{"a success", secret, "200 0", responded, false},
		{"the proxy's own 401", secret, "401 -", nil, false},
		{"a service without a token", "-", "401 -", responded, false},
	} {
		r, got := ReadRejectedToken(&accesslogdatav3.AccessLogCommon{
			TimeToFirstUpstreamRxByte: tt.firstByte,
			CustomTags:                map[string]string{tokenSecretTag: tt.secret, tokenStatusTag: tt.status, attemptTag: ExternalCluster("shop/pay", "pay.example")},
		})
		if got != tt.want || got && (r.Secret != secret || r.Service != "shop/pay") {
			t.Errorf("reading the entry for %s: got %+v and %v, want %v", tt.name, r, got, tt.want)
		}
	}
}
