//go:build !linux

package hostnet

import "context"

func addressEvents(context.Context) chan struct{} { return nil }
