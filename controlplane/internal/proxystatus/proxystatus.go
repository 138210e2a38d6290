// Package proxystatus lends the status of the proxies to a background task. The tracker of proxies is built after the
// reconciler and depends on it, so the reconciler gets the status when it starts to run.
package proxystatus

import (
	"context"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A Source returns the status of an instance's proxy, or nil if no server has reported one. The proxy is absent only if it cannot
// be connected to an unreachable server either.
type Source func(instance string) (status *ztv1.HeldProxy, absent bool)

type key struct{}

// A Tracker knows the proxies of all reachable servers.
type Tracker interface {
	Status(instance string) (status *ztv1.HeldProxy, revision uint64)
	Unreachable() []string
}

// With returns a context that has a Source.
func With(ctx context.Context, t Tracker) context.Context {
	return context.WithValue(ctx, key{}, Source(func(instance string) (*ztv1.HeldProxy, bool) {
		status, _ := t.Status(instance)
		return status, status == nil && len(t.Unreachable()) == 0
	}))
}

// From returns the Source of a context, or nil if it has none.
func From(ctx context.Context) Source {
	s, _ := ctx.Value(key{}).(Source)
	return s
}
