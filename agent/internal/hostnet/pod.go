package hostnet

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/names"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/xds"
)

// Pod is the network of the pod in which the agent runs as a sidecar.
type Pod struct {
	log *slog.Logger
	// socketLoadBalancing is true if the pod's network plugin replaces ClusterIPs before Envoy sees them.
	socketLoadBalancing bool
	// resolvers lists the servers in the pod's resolv.conf, which reflects its dnsPolicy and dnsConfig. The file is read
	// only once, because the pod's other containers may be able to edit it.
	resolvers   []netip.Addr
	confinement *confinement
	passthrough passthrough
}

// NewPod examines the network of the pod that has the given address. It returns an error unless the pod's rules are
// loaded. Call it only once, before the agent starts Envoy. While Envoy is running, it makes no test connection if the
// rules respond to a command.
func NewPod(address string, envoyRuns bool, log *slog.Logger) (*Pod, error) {
	if !envoyRuns || intercept.CheckPodEgress() != nil {
		if err := checkPodRules(address); err != nil {
			return nil, err
		}
	}
	if err := intercept.CheckPodFilter(); err != nil {
		log.Warn("the application's packets can bypass the proxy, for example if it writes to a connection that the proxy has closed", "error", err)
	}
	p := &Pod{log: log, socketLoadBalancing: detectSocketLoadBalancing(log), confinement: &confinement{announce: intercept.ConfinePod, log: log}}
	// With socket load balancing, the rules see the addresses of the DNS service's pods, which the sidecar does not know.
	if !p.socketLoadBalancing {
		p.resolvers = names.HostResolvers()
	}
	return p, nil
}

// SocketLoadBalancing reports whether the pod's network plugin replaces ClusterIPs before Envoy sees them.
func (p *Pod) SocketLoadBalancing() bool { return p.socketLoadBalancing }

// StartPassthrough forwards the pod's outbound connections in Envoy's place, unless the pod is confined.
func (p *Pod) StartPassthrough() error {
	return p.passthrough.start(fmt.Sprint("127.0.0.1:", xds.PodOutboundPort), p.confinement.destination)
}

// ReplacesEnvoy reports whether the passthrough makes the pod ready although Envoy is not.
func (p *Pod) ReplacesEnvoy() bool { return p.passthrough.replacesEnvoy() }

// ReleasePort frees the passthrough's port for Envoy. Established connections stay open.
func (p *Pod) ReleasePort() { p.passthrough.release() }

// Close stops the passthrough and terminates its connections.
func (p *Pod) Close() { p.passthrough.stop() }

// checkPodRules verifies that the pod's nftables rules are loaded, so that applications cannot start without
// interception.
//
// checkPodRules does not read the rules, because that would require a Linux capability. Instead, it opens a
// test listener and connects to it. With the rules, the connection is redirected to Envoy's port instead of
// reaching the listener.
func checkPodRules(address string) error {
	l, err := net.Listen("tcp", net.JoinHostPort(address, "0"))
	if err != nil {
		return err
	}
	defer l.Close()
	conn, err := net.DialTimeout("tcp", l.Addr().String(), 5*time.Second)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("check this pod's interception rules: %w", err)
	}
	defer conn.Close()
	_ = l.(*net.TCPListener).SetDeadline(time.Now().Add(time.Second)) // fails only if the listener is closed
	accepted, err := l.Accept()
	if os.IsTimeout(err) { // a running Envoy has accepted the connection
		return nil
	} else if err != nil {
		return fmt.Errorf("check this pod's interception rules: %w", err)
	}
	accepted.Close()
	return errors.New("this pod's connections are not redirected through Envoy; check that ztmesh-cni is running on the node, then delete the pod")
}

// detectSocketLoadBalancing reports whether the pod's network plugin replaces ClusterIPs before the interception rules
// see a connection, and logs the fix. The check uses the Service of the Kubernetes API, which every cluster has.
//
// The sidecar starts anyway, because calls to a pod's address are still authorized and encrypted if the mesh routes
// by address.
// Such calls skip the mesh's load balancing, and a Service without a selector cannot route to workloads on VMs.
func detectSocketLoadBalancing(log *slog.Logger) bool {
	service, err := netip.ParseAddrPort(net.JoinHostPort(os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")))
	actual := service
	if err == nil {
		actual, err = intercept.ActualDestination(service)
	}
	if err != nil {
		log.Debug("cannot check for socket load balancing", "error", err)
		return false
	}
	if actual != service {
		log.Warn("the network plugin replaces ClusterIPs before the sidecar sees them, so calls to Services may fail or bypass the mesh",
			"service", service, "replacement", actual,
			"hint", "with Cilium, set socketLB.hostNamespaceOnly=true; with Calico, set bpfConnectTimeLoadBalancing=Disabled; see "+manual.URL("docs/operations/helm.md#install-on-managed-kubernetes"))
	}
	return actual != service
}
