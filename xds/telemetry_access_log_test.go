package xds_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// TestAccessLogListeners checks which changes to the access log mode drain connections.
func TestAccessLogListeners(t *testing.T) {
	for _, counts := range []bool{false, true} {
		with := func(mode xds.AccessLog) map[string]*xds.Resource {
			f := xds.Features{InternalListeners: true, Pod: true, Transparent: true, CountsTraffic: counts}
			return listenersWith(t, f, func(c *xds.Config) { c.AccessLog = mode })
		}
		if errors := with(xds.LogErrors); !sameListeners(errors, with(xds.LogNothing)) || sameListeners(errors, with("")) != counts {
			t.Errorf("CountsTraffic is %t: only a proxy of an earlier release may need new listeners, and only to leave the default mode", counts)
		}
	}
}
