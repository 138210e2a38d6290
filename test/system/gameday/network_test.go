//go:build system

package gameday

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

// enterNetwork reruns the test in a new network namespace, so that its firewall rules cannot affect the host, and returns
// false. It returns true in that second run.
func enterNetwork(t *testing.T) bool {
	const inside = "ZT_GAMEDAY_NAMESPACE"
	if os.Getenv(inside) == "inside" {
		return true
	}
	p, err := zttest.Start(zttest.Command{
		Name: "the test", Path: "unshare", Env: append(os.Environ(), inside+"=inside"), Stdout: os.Stdout, Stderr: os.Stderr,
		Args: []string{
			"--net", "--mount", "sh", "-c", `mount -t tmpfs tmpfs /run && ip link set lo up && exec "$@"`, "sh",
			os.Args[0], "-test.run=^" + t.Name() + "$", "-test.timeout=0", fmt.Sprint("-test.v=", testing.Verbose()),
		},
	})
	if err == nil {
		<-p.Exited()
		err = p.Err()
	}
	if err != nil {
		t.Fatalf("the test failed in its network namespace: %v (it needs root, unshare, iproute2, nftables and PostgreSQL)", err)
	}
	return false
}

// isolate moves an instance's loopback addresses into a network namespace, in which its agent then runs. A caller needs
// that before it can be paused. Otherwise, the other agents would take its unanswered connections for their own, and end
// them because they can reach the callee.
func (w *world) isolate(i *edgefleet.Instance) {
	const script = `name=$1 address=$2 egress=$3 block=$4 host=$5
ip netns add $name
ip link add $name up type veth peer name eth0 netns $name
echo 1 >/proc/sys/net/ipv4/conf/$name/route_localnet
ip route add table local $address dev $name src $host
ip route add table local $egress dev $name src $host
ip netns exec $name sh -ec "
	echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet
	ip link set lo up
	ip link set eth0 up
	ip address add $address/32 dev eth0
	ip address add $egress/32 dev eth0
	ip route add table local $block dev eth0 src $address"`
	_, err := w.Command(w.Context(), "sh", "-ec", script, "sh", i.Name, i.Address, i.Egress, w.Block.At(0)+"/24", w.NewAddress())
	w.Check(err)
	i.Under = []string{"setpriv", "--pdeathsig", "TERM", "nsenter", "--net=/run/netns/" + i.Name} // Envoy would survive SIGKILL
}

// dropPackets drops the packets between an instance's address and some addresses or ranges, until the returned function is
// called. The packets are dropped on arrival, because the kernel would report an outgoing packet's loss to its sender.
func (d *day) dropPackets(i *edgefleet.Instance, peers ...string) (repair func()) {
	nft := func(command string) {
		_, err := d.Command(d.Context(), "nft", command)
		d.Check(err)
		if i.Under != nil {
			_, err = d.Command(d.Context(), "ip", "netns", "exec", i.Name, "nft", command)
			d.Check(err)
		}
	}
	nft(fmt.Sprintf("table ip fault { chain input { type filter hook input priority 0; ip saddr %s ip daddr {%s} drop; ip saddr {%[2]s} ip daddr %[1]s drop; }; }",
		i.Address, strings.Join(peers, ", ")))
	return func() { nft("delete table ip fault") }
}
