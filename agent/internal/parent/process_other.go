//go:build !linux

package parent

import (
	"errors"
	"os"
	"syscall"
)

// Supported reports whether Run works on this operating system.
const Supported = false

const ownExecutable = ""

func childAttributes() *syscall.SysProcAttr { return nil }
func adoptOrphans()                         {}
func inherit(int)                           {}
func pin(string) (*os.File, error)          { return nil, errors.ErrUnsupported }
func pinnedPath(*os.File) string            { return "" }
func restoreProcessName()                   {}
func memoryFile() (*os.File, error)         { return nil, errors.ErrUnsupported }
