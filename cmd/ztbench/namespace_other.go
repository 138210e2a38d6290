//go:build !linux

package main

import (
	"context"
	"errors"
	"io"
)

func isolate(context.Context, []string, io.Writer, io.Writer) (ran bool, err error) {
	return false, errors.New(`agents and sidecars need a network namespace, which only Linux has; use "ztbench run --proxies bare"`)
}
