package isolation

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// sites lists two networks that both contain the sharedAddresses.
var sites = []string{"east", "west"}

func (g *generator) networks() string {
	if !g.hasSites {
		return ""
	}
	return fmt.Sprintf(`networks: [{name: %s, cidrs: [10.0.0.0/24], gateway: {addresses: ["192.0.2.10:15443"]}},
  {name: %s, cidrs: [10.0.0.0/24], gateway: {addresses: ["192.0.2.20:15443"]}}]`, sites[0], sites[1])
}

// siteAt returns the site of a machine with a source address, or "" if the machine connects directly.
func (g *generator) siteAt(source string) string {
	if !g.hasSites || !slices.Contains(sharedAddresses, source) {
		return ""
	}
	return g.pick(sites[0], sites[1], sites[0], sites[1], "")
}

// through is like from, for a machine whose connection the gateway of its site relays.
func (w *world) through(p placement, instance string) context.Context {
	if p.site == "" {
		return w.from(p.source, instance)
	}
	return metadata.AppendToOutgoingContext(w.from(p.source, instance), "zt-network", p.site)
}

// confirmEverything records that every instance listens on all of its ports and on port 22, as a lying agent can claim.
func (w *world) confirmEverything() {
	ix, op := w.view().Index, &logv1.Endpoints{}
	for i := range w.log.State().Instances() {
		if workload, ok := ix.Workload(view.Instance(i).Workload); ok && ix.Networks() != nil {
			c := &logv1.ConfirmedPorts{Instance: i.Id, Address: i.Address, Ports: []uint32{22, spec.DefaultGatewayPort}}
			for _, p := range workload.Ports {
				c.Ports = append(c.Ports, p.Number)
			}
			op.Confirmed = append(op.Confirmed, c)
		}
	}
	if op.Confirmed != nil {
		w.commit(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: op}})
	}
}

// relayed records where the gateways send the calls to each trusted instance. It also records any target that is not the
// source address of its instance in the gateway's own site, which only the rival's world could have.
func (o *observer) relayed() {
	st := o.log.State()
	for _, n := range o.view.Index.Networks() {
		for _, target := range view.RelayTargets(st, o.view.Index, n) {
			_, id, port, _ := xds.ReadTunnelName(target.Name)
			i, _ := st.Instance(id)
			dialed, key := netip.MustParseAddrPort(target.Address), "the tunnel to port "+fmt.Sprint(port)+" of instance "+strings.TrimLeft(id, "0")
			if dialed.Addr().String() != o.sources[id] || n.Name != o.sites[id] || dialed.Port() == 22 {
				o.add(relay, "mesh/"+n.Name, key, "", "an open relay to "+target.Address)
			} else if !o.isRival(i.Workload) {
				o.add(relay, i.Workload, key, "", n.Name, target.Address)
			}
		}
	}
}

// sourcesFor returns the instances whose addresses count at a workload.
func (o *observer) sourcesFor(ref spec.Ref) []policy.Instance {
	var used []*policy.Network
	for i := range o.log.State().InstancesOf(ref.String()) {
		if n := o.view.Index.Network(cmp.Or(i.Network, spec.DefaultNetwork)); n != nil {
			used = append(used, n)
		}
	}
	return slices.Collect(view.InstancesSeenFrom(o.log.State(), o.view.Index, used))
}

// namespacesSeenBy is like namespacesAt, but omits the instances in a site if all instances of a workload are in the other site.
func (w *world) namespacesSeenBy(workload, address string) (namespaces []string) {
	var own []string
	for i := range w.log.State().InstancesOf(workload) {
		own = append(own, w.sites[i.Id])
	}
	hidden := func(site string) bool {
		return site != "" && own != nil && !slices.Contains(own, site) && !slices.Contains(own, "") && w.view().Index.Networks() != nil
	}
	for i := range w.log.State().Instances() {
		if w.sources[i.Id] == address && !hidden(w.sites[i.Id]) {
			namespaces = append(namespaces, namespaceOf(i.Workload))
		}
	}
	return namespaces
}
