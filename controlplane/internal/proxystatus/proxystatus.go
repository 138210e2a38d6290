// Package proxystatus lends the status of the proxies to a background task. The tracker of proxies is built after the
// reconciler and depends on it, so the reconciler gets the status when it starts to run.
package proxystatus

import (
	"context"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A Source returns the status of an instance's proxy, or nil if the proxy is not connected to any server.
type Source func(instance string) (status *ztv1.HeldProxy, revision uint64)

type key struct{}

// With returns a context that has a Source.
func With(ctx context.Context, s Source) context.Context { return context.WithValue(ctx, key{}, s) }

// From returns the Source of a context, or nil if it has none.
func From(ctx context.Context) Source {
	s, _ := ctx.Value(key{}).(Source)
	return s
}
