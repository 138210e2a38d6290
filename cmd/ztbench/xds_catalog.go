package main

import (
	"fmt"
	"slices"
	"sync"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/types/known/anypb"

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
	nameText   string
	text       string
	references []nameID
	body       *anypb.Any // nil unless isRead is true; the decoders of all proxies share it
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

// allVersions returns the versions by their indexes. The first element is nil.
func (c *catalog) allVersions() []*resourceVersion {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.versions
}

// isRead reports whether the proxies look into a resource. Only listeners and clusters refer to other resources.
func isRead(t resourceType, name string) bool { return t.isWildcard() || carriesBlocks(t, name) }

func (c *catalog) find(key versionKey) *resourceVersion {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.versionIDs[key]
}

// known implements xdswire.Decoder.Known. Real agents restore each resource on a machine of their own. Here, that work would
// take the server's cores, so a version is restored only once, and only if the proxies read it.
func (c *catalog) known(typeURL, name, version string) (*anypb.Any, bool) {
	t, err := typeOf(typeURL)
	if err != nil || !isRead(t, name) {
		return nil, true
	}
	if v := c.find(versionKey{t, name, version}); v != nil {
		return v.body, true
	}
	return nil, false
}

// add returns the version of a resource, and parses the resource if the version is new.
func (c *catalog) add(t resourceType, r *discoveryv3.Resource) (*resourceVersion, error) {
	key := versionKey{t, r.Name, r.Version}
	if v := c.find(key); v != nil {
		return v, nil
	}
	v := &resourceVersion{name: c.nameID(t, r.Name), nameText: r.Name, text: r.Version}
	if isRead(t, r.Name) {
		v.body = r.Resource
	}
	err := findReferences(v.body, func(to resourceType, name string) { v.references = append(v.references, c.nameID(to, name)) })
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
