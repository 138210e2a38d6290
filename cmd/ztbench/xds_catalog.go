package main

import (
	"fmt"
	"slices"
	"sync"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// A resourceType is an index into typeURLs.
type resourceType uint8

// The types are in the order in which Envoy subscribes to them after a reconnect.
const (
	runtimeType resourceType = iota
	clusterType
	endpointType
	listenerType
	routeType
	extensionType
	secretType
	typeCount
)

var typeURLs = [typeCount]string{xds.RuntimeType, xds.ClusterType, xds.EndpointType, xds.ListenerType, xds.RouteType, xds.ExtensionType, xds.SecretType}

func typeOf(url string) (resourceType, error) {
	i := slices.Index(typeURLs[:], url)
	if i < 0 {
		return 0, fmt.Errorf("the server sent the unknown type %q", url)
	}
	return resourceType(i), nil
}

// isWildcard reports whether Envoy subscribes to all resources of the type.
func (t resourceType) isWildcard() bool { return t == clusterType || t == listenerType }

// A catalog numbers the names and versions of the resources that the proxies of one process have received. In an open mesh,
// each proxy has thousands of resources, so a proxy stores only these numbers, and each version is parsed once.
type catalog struct {
	mu         sync.RWMutex // guards the fields below
	names      []string
	nameIDs    map[versionKey]nameID // the keys have no version
	versions   []*resourceVersion    // the first element is nil
	versionIDs map[versionKey]*resourceVersion
}

// A nameID identifies a resource's type and name.
type nameID struct {
	index uint32 // into catalog.names
	of    resourceType
}

type versionKey struct {
	of            resourceType
	name, version string
}

// resourceVersion is what the proxies need to know about one version of a resource. It is immutable.
type resourceVersion struct {
	index      uint32 // into catalog.versions
	name       nameID
	text       string
	references []nameID
}

func newCatalog() *catalog {
	return &catalog{nameIDs: map[versionKey]nameID{}, versions: []*resourceVersion{nil}, versionIDs: map[versionKey]*resourceVersion{}}
}

func (c *catalog) nameID(t resourceType, name string) nameID {
	c.mu.Lock()
	defer c.mu.Unlock()
	id, ok := c.nameIDs[versionKey{of: t, name: name}]
	if !ok {
		id = nameID{uint32(len(c.names)), t}
		c.names, c.nameIDs[versionKey{of: t, name: name}] = append(c.names, name), id
	}
	return id
}

func (c *catalog) name(id nameID) string {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.names[id.index]
}

// The version method returns the version with an index, or nil for 0.
func (c *catalog) version(index uint32) *resourceVersion {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.versions[index]
}

// add returns the version of a resource, and parses the resource if the version is new.
func (c *catalog) add(t resourceType, r *discoveryv3.Resource) (*resourceVersion, error) {
	key := versionKey{t, r.Name, r.Version}
	c.mu.RLock()
	v := c.versionIDs[key]
	c.mu.RUnlock()
	if v != nil {
		return v, nil
	}
	v = &resourceVersion{name: c.nameID(t, r.Name), text: r.Version}
	err := findReferences(t, r.Resource, func(to resourceType, name string) { v.references = append(v.references, c.nameID(to, name)) })
	if err != nil {
		return nil, fmt.Errorf("%s: %w", r.Name, err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.versionIDs[key] == nil {
		v.index = uint32(len(c.versions))
		c.versions, c.versionIDs[key] = append(c.versions, v), v
	}
	return c.versionIDs[key], nil
}
