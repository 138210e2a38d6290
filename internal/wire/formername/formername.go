// Package formername lets a proxy keep the resources that a port had under a former name.
//
// A draining listener keeps asking for its filters and routes, and would deny every request without them. They cannot be
// ordinary resources, because a proxy without such a listener never asks for them, and so could not confirm its configuration.
package formername

// Type is the key in xds.Resources of the routes and extensions that only a proxy that already has them receives. The key is
// present if a port that the proxy serves or calls has been renamed, even if its map is empty.
const Type = "ztmesh.dev/former-name"
