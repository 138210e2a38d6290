package zttest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/testcache"
)

// Programs returns a directory that contains ztd, ztagent and ztctl, built from this checkout. All tests
// share the directory and must not modify it.
func Programs(t testing.TB) string {
	t.Helper()
	dir, err := normalPrograms()
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// CopyPrograms copies the directory that [Programs] returns to dir. Use it for programs that run as other
// users, who may not have access to the checkout.
func CopyPrograms(t testing.TB, dir string) {
	t.Helper()
	// Copy the files in a child process. If this process wrote them, a concurrent fork could inherit the open
	// files, and running them would fail with "text file busy".
	if out, err := exec.Command("cp", "-R", Programs(t), dir).CombinedOutput(); err != nil {
		t.Fatalf("copy the programs: %v\n%s", err, out)
	}
}

var normalPrograms = sync.OnceValues(func() (string, error) { return buildShared("normal") })

// FailpointPrograms returns a shared directory that contains the same programs as [Programs], built with failpoints.
var FailpointPrograms = sync.OnceValues(func() (string, error) { return buildShared("failpoints", "-tags=failpoints") })

// buildShared builds the programs into .bin/programs/name. The go command skips programs that are up to
// date, so only the first test after a change links them.
func buildShared(name string, flags ...string) (string, error) {
	root, err := ModuleRoot()
	if err != nil {
		return "", err
	}
	dir := filepath.Join(root, ".bin", "programs", name)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	// Lock the directory, because the tests of several packages run concurrently. Closing the directory
	// releases the lock.
	lock, err := os.Open(dir)
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return "", fmt.Errorf("lock %s: %w", dir, err)
	}
	return dir, Build(dir, append(flags, ProgramPackages...)...)
}

// ProgramPackages lists the packages of ztd, ztagent and ztctl, as arguments for [Build].
var ProgramPackages = []string{"./cmd/ztd", "./cmd/ztagent", "./cmd/ztctl"}

// Build runs "go build" in the module root and writes the programs to dir. The remaining arguments are
// additional flags, followed by packages. Build uses the same compiler flags as "make build", so that the two
// share the build cache.
func Build(dir string, args ...string) error {
	testcache.Disable() // the test does not import the programs, so the cache would miss their changes
	root, err := ModuleRoot()
	if err != nil {
		return err
	}
	cmd := exec.Command("go", append([]string{"build", "-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-o", dir + "/"}, args...)...)
	cmd.Dir = root
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", cmd, err, out)
	}
	return nil
}

// ModuleRoot returns the directory that contains go.mod.
var ModuleRoot = sync.OnceValues(func() (string, error) {
	out, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return "", fmt.Errorf("go env GOMOD: %w", err)
	}
	return filepath.Dir(strings.TrimSpace(string(out))), nil
})
