package xds_test

import (
	"fmt"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestDeniedClusterIPs checks what a pod's proxy does with a call to a ClusterIP that no grant allows. A direct
// connection to the outbound listener has the listener's own address as its original destination, so that
// address plays the part of the ClusterIP.
func TestDeniedClusterIPs(t *testing.T) {
	t.Parallel()
	p, conf := newPKI(t), xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = nil, nil
	conf.Interception = xds.Interception{Mode: xds.InterceptAll, RefuseOthers: true, Virtual: "240.77.0.0/16"}
	caller := newProxy(t, p, newControl(t, p), conf)
	caller.in.Pod = true
	ip, port := caller.in.Egress, caller.address(xds.PodOutboundPort)
	const closed = 0
	for _, c := range []struct {
		http, tcp []string
		want      int
	}{ // Consecutive results differ, so that each case waits for its own configuration.
		{[]string{"198.51.100.1", ip}, []string{ip + ":5432"}, http.StatusForbidden},
		{[]string{ip}, []string{port}, closed},
		{[]string{port}, []string{ip}, http.StatusForbidden},
		{[]string{"198.51.100.1"}, nil, closed},
	} {
		conf.Kubernetes = xds.Kubernetes{HTTP: c.http, TCP: c.tcp}
		caller.apply(caller.build(conf).All()...)
		poll.Wait(t, patience, fmt.Sprintf("the status with HTTP %v and TCP %v", c.http, c.tcp), poll.Equal(fmt.Sprint(c.want), func() string {
			conn, err := net.Dial("tcp", port)
			if err != nil {
				return err.Error()
			}
			defer conn.Close()
			check(t, conn.SetDeadline(time.Now().Add(patience)))
			return fmt.Sprint(exchange(conn, get("GET", "orders.bank.svc", "/")).status)
		}))
	}
}
