//go:build !linux

package hostnet

// groupOfRootProxies returns 0, because interception is supported only on Linux.
func groupOfRootProxies() uint32 { return 0 }
