package policy

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
)

// HasPort reports whether the service lists a port or has it in a range.
func (e *External) HasPort(port uint32) bool {
	return slices.Contains(e.Ports, port) || e.PortRanges.Contains(port)
}

// AllPorts returns the ports that the service lists or has in a range.
func (e *External) AllPorts() names.PortSet { return names.NewPortSet(e.Ports, e.PortRanges...) }

// sharesPort reports whether two services have a port in common.
func (e *External) sharesPort(o *External) bool {
	if e.PortRanges == nil && o.PortRanges == nil {
		return spec.PortsOverlap(e.Ports, o.Ports)
	}
	return e.AllPorts().Intersect(o.AllPorts()) != nil
}

// defaultPort returns the value of Port for the service's ports and ranges.
func (e *External) defaultPort() uint32 {
	if len(e.Ports) == 0 && e.PortRanges != nil {
		return uint32(e.PortRanges[0].First)
	}
	return spec.DefaultExternalPort(e.Ports)
}

// sharedPorts returns the Ports and PortRanges that describe the ports that two services have in common.
func (e *External) sharedPorts(o *External) ([]uint32, names.PortSet) {
	ports := slices.DeleteFunc(slices.Concat(e.Ports, o.Ports), func(port uint32) bool { return !e.HasPort(port) || !o.HasPort(port) })
	slices.Sort(ports)
	return slices.Compact(ports), e.PortRanges.Intersect(o.PortRanges)
}
