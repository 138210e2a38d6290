// Package reported writes the capabilities of a proxy to its status, and reads them from there. Only the proxy's own server
// sees its node metadata, so warnings and diagnoses must use the status.
package reported

import (
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/internal/wire/capability"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Fill sets the fields of a status that report capabilities.
func Fill(p *ztv1.Proxy, s capability.Set) {
	for _, c := range capability.Table {
		if c.InStatus && *c.Field(&s) {
			p.ProtoReflect().Set(fieldOf(c), protoreflect.ValueOfBool(true))
		}
	}
}

func fieldOf(c capability.Capability) protoreflect.FieldDescriptor {
	return (*ztv1.Proxy)(nil).ProtoReflect().Descriptor().Fields().ByName(protoreflect.Name(c.Key))
}

// A Capability is a capability whose presence a status reveals.
type Capability struct {
	capability.Capability
	field protoreflect.FieldDescriptor
}

// Named is like capability.Named, but also panics if no status reveals the capability.
//
// The status has a field for only a few capabilities. Those that all agents of a release have, and no other proxies,
// always appear together, so one field reveals all of them.
func Named(key string) Capability {
	c := capability.Named(key)
	if c.InStatus {
		return Capability{c, fieldOf(c)}
	}
	for _, other := range capability.Table {
		if other.InStatus && other.Since == c.Since && marksRelease(other) && marksRelease(c) {
			return Capability{c, fieldOf(other)}
		}
	}
	panic("no status reveals the capability " + key + "; add a field with that name to the Proxy message, and set InStatus")
}

func marksRelease(c capability.Capability) bool {
	return c.On == capability.Agents && c.When == capability.Always
}

// In reports whether a proxy has the capability. It returns false for a proxy that is not connected.
func (c Capability) In(p *ztv1.Proxy) bool { return p.ProtoReflect().Get(c.field).Bool() }
