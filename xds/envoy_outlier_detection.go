package xds

import (
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Settings for outlier detection.
const (
	outlierInterval     = time.Second
	outlierBaseEjection = 10 * time.Second // multiplied by the number of ejections so far
	outlierFailures     = 5                // consecutive failures before an ejection
)

// outlierDetection returns settings that temporarily eject failing instances. An instance fails if it is
// unreachable, or if its proxy reports that the application is not responding. The application's own error
// responses do not count as failures, so an application that returns 500 to one caller stays available to
// other callers. At most half of the instances are ejected.
func outlierDetection() *clusterv3.OutlierDetection {
	return &clusterv3.OutlierDetection{
		Interval:                           durationpb.New(outlierInterval),
		BaseEjectionTime:                   durationpb.New(outlierBaseEjection),
		MaxEjectionTime:                    durationpb.New(10 * outlierBaseEjection),
		MaxEjectionPercent:                 wrapperspb.UInt32(50),
		SplitExternalLocalOriginErrors:     true,
		ConsecutiveLocalOriginFailure:      wrapperspb.UInt32(outlierFailures), // no connection or no response
		ConsecutiveGatewayFailure:          wrapperspb.UInt32(outlierFailures), // 502, 503, 504
		EnforcingConsecutiveGatewayFailure: wrapperspb.UInt32(100),
		EnforcingConsecutive_5Xx:           wrapperspb.UInt32(0),
		EnforcingSuccessRate:               wrapperspb.UInt32(0),
		EnforcingLocalOriginSuccessRate:    wrapperspb.UInt32(0),
		// A passing health check does not return an ejected instance to service early. Health checks reach
		// only the peer's proxy, so they do not show that the application has recovered.
		SuccessfulActiveHealthCheckUnejectHost: wrapperspb.Bool(false),
	}
}
