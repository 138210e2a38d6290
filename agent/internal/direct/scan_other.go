//go:build !linux

package direct

// newKernel returns no host. A Tracker needs interception rules, which only Linux has.
func newKernel(func() []int) host { return nil }
