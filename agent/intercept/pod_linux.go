package intercept

import (
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"runtime"

	"golang.org/x/sys/unix"
)

const podTable = "pod"

func (p Pod) table() table {
	return table{
		name: prefix + podTable,
		sets: []set{users("sidecar", []uint32{p.Sidecar})},
		chains: []chain{
			{"Calls that leave the pod go to its Envoy. So do those of the Envoy to its own pod, as to any peer.", "calls", "nat", output, beforeOthers, []rule{
				{notByUser("sidecar"), ipv4, toOutside, syn, dnat(netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), p.Outbound))},
				{byUser("sidecar"), toThisHost, notFromLoopback4, syn, dnatToPort(p.Inbound)},
				{byUser("sidecar"), toThisHost, notFromLoopback6, syn, dnatToPort(p.Inbound)},
			}},
			{"Calls to the pod go to its Envoy, except the kubelet's probes.", "callers", "nat", prerouting, beforeOthers, []rule{
				{fromOutside, toThisHost, notToPort(p.Open), syn, dnatToPort(p.Inbound)},
			}},
			{"No call goes round the Envoy, such as one that is not tracked.", "guard", "filter", input, 0, []rule{
				{fromOutside, notToPort(p.Open), syn, notDNAT, reset},
			}},
		},
	}
}

// String returns the rules as nft writes them.
func (p Pod) String() string { return p.table().String() }

// Load loads the rules into the network namespace of a file, or into that of this process if it is "". It replaces
// those that are there, in one transaction.
func (p Pod) Load(namespace string) error {
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // for good, so that the thread ends with the goroutine
		done <- p.load(namespace)
	}()
	return <-done
}

func (p Pod) load(namespace string) error {
	if namespace != "" {
		f, err := os.Open(namespace)
		if err != nil {
			return err
		}
		defer f.Close()
		if err := unix.Setns(int(f.Fd()), unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("enter %s: %w", namespace, err)
		}
	}
	t, err := Open(slog.New(slog.DiscardHandler))
	if err != nil {
		return err
	}
	defer t.Close()
	all := p.table().messages(0)
	return t.commit(nil, append([]message{all[0], deleteTable(podTable)}, all...)) // only what exists can be deleted
}
