// Package xdswire shortens the xDS responses that servers send to agents.
//
// An agent lists the encodings that it supports in the Header of its ADS stream, and the server uses the newest one that it
// knows. The agent restores each response before it stores or forwards it, so Envoy receives the same resources either way.
// Support is a property of the stream and not of Envoy's bootstrap, because Envoy can outlive its agent.
//
// Version 1 sends resources in their compact form (see xds.Resource.Compact) and compresses large responses.
//
// Version 2 adds three things:
//   - Each resource travels as a patch, which copies bytes from a dictionary of typical resources and from the resource's base.
//     A patch does not depend on the stream, so a server computes it once for each pair of versions.
//   - A response may hold several extensions. The agent passes them to Envoy one by one, and combines Envoy's ACKs.
//   - Only the first response identifies the server.
//
// The base of a large resource is the version that the stream carried last, whether or not Envoy accepted it. On a new stream,
// it is the version that the agent lists in its first request, if the server still has that version. Only the server's
// responses make the agent drop a base, so a patch cannot cross an unsubscription. Every patch has a checksum of its result.
// If the agent cannot restore a response, it ends the stream and asks for version 1 on the next one.
//
// Secrets are never compressed or patched, because the resulting size would depend on their content.
package xdswire

import "github.com/ztmesh/ztmesh/xds"

// Header is the request header whose values are the encodings that the agent can restore.
const (
	Header   = "ztmesh-xds-encoding"
	Version  = "1"
	version2 = "2"
)

// If a stream has the request header BlockNoticeHeader, the server precedes each new Block with an empty response of the type
// BlockNoticeType, which gets no ACK. The agent thus learns of a Block even if Envoy has not requested its filter yet.
const (
	BlockNoticeHeader = "ztmesh-block-notices"
	BlockNoticeType   = "ztmesh.dev/block"
)

// Offer returns the values of Header for a client that uses a Decoder.
func Offer() []string { return []string{Version, version2, dictionaryName()} }

// In version 2, a response has a single resource of the type patchesType, which may itself be compressed as in version 1. The
// value is a sequence of records. Each record starts with a byte of flags and the resource's name, and continues with:
//
//	the version
//	the type URL, if the record has ownType
//	the patch for the head
//	the position at which the tail of the base starts, and the patch for the tail, if the record has withTail
//
// The position is a varint. Every other field has a varint with its length in front.
const (
	patchesType = "ztmesh.dev/patches"

	dropBase = 1 << 0 // the record is not a resource, and has only a type URL after its name
	ownType  = 1 << 1 // the resource is in its compact form
	withTail = 1 << 2 // see xds.Resource.Parts
)

// nonceSeparator joins the nonces of a response with several extensions, which has one for each of them. It also joins the nonces
// in a request, which ACKs all but the last of them. The last nonce has its usual meaning.
const nonceSeparator = ","

// resourceID identifies a resource on a stream.
type resourceID struct{ typeURL, name string }

// isBase reports whether both sides keep a resource of the given size as a base. The limits are part of version 2. They are higher
// for the types of which a proxy can have thousands.
func isBase(typeURL string, size int) bool {
	switch typeURL {
	case xds.SecretType:
		return false
	case xds.ClusterType:
		return size >= 8<<10
	case xds.EndpointType:
		return size >= 2<<10
	}
	return size >= 512
}
