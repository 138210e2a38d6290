package quota

import (
	"iter"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// OfferedHint explains how a namespace can stay below MaxOffered.
func OfferedHint(namespace string) string {
	return "Grant fewer services to other namespaces, or ask an administrator to raise the services quota of namespace " + namespace + " in the Mesh."
}

// MaxOffered returns the limit on the result of Offered, given a namespace's quotas.
//
// A caller's proxy requests the endpoints of every port and external host that it is granted, whether or not
// the caller wanted the grant. A proxy that requests more than 65,536 resources receives no configuration at
// all, so one namespace must stay well below that number.
func MaxOffered(limits Amounts) int64 {
	return 3 * max(limits[Services], int64(resources[Services].byDefault))
}

// Offered returns how many ports and external hosts a namespace's grants open to callers outside the
// namespace. The result is an upper bound: it counts all ports of a granted service, and treats a Service and
// its workloads as granted if one of them is.
func Offered(namespace string, docs iter.Seq[*spec.Document]) (n int64) {
	c := pairCounter{namespace: namespace, idPath: "/ns/" + namespace + "/sa/", inSegment: map[string]segmentSize{}}
	granted, ports := map[string]bool{}, map[string]int64{} // by name
	var services []*spec.Document
	for d := range docs {
		switch g := d.GetGrant(); {
		case g != nil:
			if _, outside := c.callers(g.GetFrom()); outside > 0 {
				for _, service := range g.GetTo().GetServices() {
					granted[localName(service)] = true
				}
			}
		case d.GetWorkload() != nil:
			ports[d.Ref().Name] = int64(len(d.GetWorkload().GetServes()))
		case d.GetService() != nil:
			services = append(services, d)
		}
	}
	for _, d := range services {
		if granted[d.Ref().Name] {
			for _, w := range d.GetService().GetWorkloads() {
				granted[localName(w)] = true
			}
		}
	}
	for _, d := range services {
		s := d.GetService()
		if !granted[d.Ref().Name] && !slices.ContainsFunc(s.GetWorkloads(), func(w string) bool { return granted[localName(w)] }) {
			continue
		}
		most := externalSize(s.GetExternal())
		for _, w := range s.GetWorkloads() {
			most = max(most, ports[localName(w)])
		}
		n += most
	}
	for name := range granted {
		n += ports[name]
	}
	return n
}

// externalSize returns how many pairs of a port and a host or address range an external service has. An HTTP service
// with passthrough needs separate clusters for its connections, so its pairs count twice. A port range counts as one port.
func externalSize(e *ztv1.External) int64 {
	n := int64((len(e.GetHosts()) + len(e.GetAddresses())) * (len(spec.ExternalPorts(e)) + len(e.GetPortRanges())))
	if e.GetTls().GetPassthrough() && spec.ExternalProtocol(e) != "tcp" {
		return 2 * n
	}
	return n
}

// localName returns a reference without its namespace.
func localName(ref string) string { return ref[strings.IndexByte(ref, '/')+1:] }
