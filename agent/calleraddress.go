package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// callerCheckTimeout limits each connection with which the agent tests whether callers' addresses can be shown.
const callerCheckTimeout = 5 * time.Second

// trackApps sets a.apps if the applications on a host with interception can see their callers' addresses.
// In a pod, startSidecar has already set the field.
func (a *Agent) trackApps(in *datadir.Instance) error {
	// A container sees the bridge's address anyway. Without Docker's userland proxy, it is reachable only through
	// Docker's own redirect, which the rules for callers' addresses would override.
	if len(a.cfg.Intercept) == 0 {
		if a.cfg.hasContainers() {
			a.log.Info("containers will see every caller at their bridge's address, because Envoy reaches them through their published ports")
		}
		return nil
	}
	users, err := userIDs("intercept", a.cfg.Intercept...)
	if err != nil {
		return err
	}
	address, err := netip.ParseAddr(a.configured(in.Record).Address)
	if err != nil {
		return err
	}
	if err := checkCallerDialer(); err != nil {
		a.log.Warn("applications will see every caller as 127.0.0.1", "error", err)
		return nil
	}
	a.apps = newAppTracker(address, users, a.log)
	a.apps.refresh()
	return nil
}

// trackPodApps sets a.apps if the pod's rules can show callers' addresses. The rules may come from a CNI
// plugin that is older than the sidecar.
func (a *Agent) trackPodApps() {
	address, err := netip.ParseAddr(a.cfg.Address)
	if err == nil {
		err = checkPodCallerRules()
	}
	if err != nil {
		a.log.Warn("applications will see every caller as 127.0.0.1", "error", err)
		return
	}
	a.apps = newAppTracker(address, nil, a.log)
	a.apps.announce = intercept.Announce
}

// checkCallerDialer returns an error if the kernel does not let Envoy open its connections to callers' addresses.
func checkCallerDialer() error {
	d := callerDialer()
	l, err := (&net.ListenConfig{Control: d.Control}).Listen(context.Background(), "tcp", d.LocalAddr.String())
	if errors.Is(err, syscall.EPERM) {
		return fmt.Errorf("the kernel does not let Envoy bind a socket to the loopback interface; use Linux 5.7 or later: %w", err)
	} else if err != nil {
		return err
	}
	return l.Close()
}

// checkPodCallerRules connects to a test listener in the way that Envoy connects to an application. It returns an
// error unless the pod's rules deliver the connection and rewrite its source.
func checkPodCallerRules() error {
	if err := checkCallerDialer(); err != nil {
		return err
	}
	l, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: callerSource.AsSlice()})
	if err != nil {
		return err
	}
	defer l.Close()
	at := netip.MustParseAddrPort(l.Addr().String())
	if err := errors.Join(intercept.Announce(at), l.SetDeadline(time.Now().Add(callerCheckTimeout))); err != nil {
		return err
	}
	d := callerDialer()
	d.Timeout = callerCheckTimeout
	client, err := d.Dial("tcp", netip.AddrPortFrom(intercept.StandIn, at.Port()).String())
	if err != nil {
		return fmt.Errorf("the pod's rules did not deliver a test connection: %w", err)
	}
	defer client.Close()
	conn, err := l.Accept()
	if err != nil {
		return fmt.Errorf("the pod's rules did not deliver a test connection: %w", err)
	}
	defer conn.Close()
	if from := netip.MustParseAddrPort(conn.RemoteAddr().String()).Addr(); from != intercept.StandIn {
		return fmt.Errorf("a test connection came from %s instead of %s; check for other NAT rules in the pod", from, intercept.StandIn)
	}
	return nil
}

// dialApplication connects to the application on a port, without passing through Envoy.
func (a *Agent) dialApplication(ctx context.Context, port uint16) (net.Conn, error) {
	address, from := a.apps.direct(port), localhost
	if address.Is6() {
		from = netip.IPv6Loopback()
	}
	// The rules redirect the agent's connections to Envoy, unless they come from loopback.
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: from.AsSlice()}}
	return d.DialContext(ctx, "tcp", netip.AddrPortFrom(address, port).String())
}

// applicationHosts returns the state of the application behind a cluster named xds.AppCluster. If Envoy checks the
// application's health in a separate cluster, the result combines both clusters into one host.
func (a *Agent) applicationHosts(ctx context.Context, cluster string, traffic []*ztv1.HostReading) ([]*ztv1.HostReading, error) {
	var checked []*ztv1.HostReading
	if a.apps != nil {
		var err error
		if checked, err = a.envoy.Hosts(ctx, xds.AppHealthCluster(strings.TrimPrefix(cluster, xds.AppCluster("")))); err != nil {
			return nil, err
		}
	}
	if len(checked) != 1 {
		for _, h := range traffic {
			h.Refused = connectError(ctx, h.Address)
		}
		return traffic, nil
	}
	application := checked[0]
	application.Requests, application.Errors = 0, 0
	for _, h := range traffic { // one host for each recent caller
		application.Requests, application.Errors = application.Requests+h.Requests, application.Errors+h.Errors
	}
	at, err := netip.ParseAddrPort(application.Address)
	if err != nil || !slices.Contains(a.apps.portsShowingCallers(), at.Port()) {
		application.Refused = connectError(ctx, application.Address)
		return checked, nil
	}
	application.Address = netip.AddrPortFrom(a.apps.direct(at.Port()), at.Port()).String()
	if !a.apps.of(at.Port()).listening {
		application.Refused = syscall.ECONNREFUSED.Error()
	}
	return checked, nil
}
