package xds_test

import (
	"testing"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// TestRecordsOmitSubset checks that the subset in a route's metadata, which exists for the traffic counts, stays out of records.
func TestRecordsOmitSubset(t *testing.T) {
	entry := &accesslogdatav3.AccessLogCommon{CustomTags: map[string]string{"backend_service": "shop/orders#canary", "person": "true"}}
	denial, _ := xds.ReadIngressDenial(entry)
	request, _ := xds.ReadPersonRequest(entry)
	if denial.Service != "shop/orders" || request.Service != "shop/orders" {
		t.Errorf("got the services %q and %q, want shop/orders", denial.Service, request.Service)
	}
}
