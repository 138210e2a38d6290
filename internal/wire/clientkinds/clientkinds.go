// Package clientkinds tells a server which kinds of documents a client knows. ztctl rejects files with an unknown kind, so
// the absence of that kind from its files says nothing about what its user wants.
//
// A set of kinds is described by the log format that introduced the newest one.
package clientkinds

import (
	"fmt"
	"math"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// All stands for every kind, including future ones.
const All = math.MaxUint32

const (
	userAgentFormat = "ztmesh-kinds/%d"

	// Releases up to c678d4a8 do not declare their kinds. Release 8df4afc names no source, and the others send identical
	// requests. They count as knowing the kinds of 624cc9fd, so that the two latest can still delete every EdgeRoute.
	withoutSource = 0
	withSource    = 5
)

func kinds() protoreflect.OneofDescriptor {
	return (*ztv1.Document)(nil).ProtoReflect().Descriptor().Oneofs().ByName("spec")
}

func since(kind protoreflect.FieldDescriptor) uint32 {
	return proto.GetExtension(kind.Options(), ztv1.E_SinceFormat).(uint32)
}

// Since returns the log format that introduced a document's kind, or 0 if every release has the kind.
func Since(d *ztv1.Document) uint32 {
	if kind := d.ProtoReflect().WhichOneof(kinds()); kind != nil {
		return since(kind)
	}
	return 0
}

// UserAgent returns the gRPC user agent that declares the kinds of this version.
func UserAgent() string {
	var newest uint32
	for i, all := 0, kinds().Fields(); i < all.Len(); i++ {
		newest = max(newest, since(all.Get(i)))
	}
	return fmt.Sprintf(userAgentFormat, newest)
}

// Known returns the kinds that the sender of a request knows. A client other than ztctl and package client knows All,
// because it sends files without reading them.
func Known(userAgent string, req *ztv1.ApplyRequest) (format uint32) {
	if _, err := fmt.Sscanf(userAgent, userAgentFormat, &format); err == nil {
		return format
	}
	switch isZtctl := strings.HasPrefix(userAgent, "grpc-go/") && len(req.Bases) > 0 && req.Detail != ztv1.Detail_DETAIL_UNSPECIFIED; {
	case !isZtctl:
		return All
	case req.Source == "":
		return withoutSource
	}
	return withSource
}
