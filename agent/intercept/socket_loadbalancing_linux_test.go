//go:build system && linux

package intercept

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"syscall"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// TestActualDestination balances a ClusterIP like Cilium does, with one eBPF program that replaces the destination in
// connect, and another that restores the ClusterIP in getpeername. The programs apply only to a new cgroup, in which
// the test runs again.
func TestActualDestination(t *testing.T) {
	const inCgroup = "ZT_INTERCEPT_CGROUP"
	clusterIP, backend := netip.MustParseAddr("127.96.0.1"), netip.MustParseAddr("127.244.0.7")
	setUp(t)
	l, err := net.Listen("tcp4", ":0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	service := netip.AddrPortFrom(clusterIP, l.Addr().(*net.TCPAddr).AddrPort().Port())
	want := service
	if os.Getenv(inCgroup) != "" {
		want = netip.AddrPortFrom(backend, service.Port())
	}
	if got, err := ActualDestination(service); got != want || err != nil {
		t.Errorf("got %s, %v, want %s", got, err, want)
	}
	c, err := net.Dial("tcp", service.String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if c.RemoteAddr().String() != service.String() {
		t.Errorf("getpeername reveals %s", c.RemoteAddr())
	}
	if first, err := l.Accept(); err != nil || first.RemoteAddr().String() != c.LocalAddr().String() {
		t.Errorf("ActualDestination opened a connection, or Accept failed: %v", err)
	}
	if os.Getenv(inCgroup) != "" {
		return
	}

	cgroup := newCgroup(t)
	replaceAddress(t, cgroup, unix.BPF_CGROUP_INET4_CONNECT, clusterIP, backend)
	replaceAddress(t, cgroup, unix.BPF_CGROUP_INET4_GETPEERNAME, backend, clusterIP)
	cmd := exec.Command("/proc/self/exe", "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), inCgroup+"=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: cgroup, Cloneflags: syscall.CLONE_NEWNET}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("with socket load balancing: %v\n%s", err, out)
	}
}

// newCgroup returns the file descriptor of an empty cgroup.
func newCgroup(t *testing.T) int {
	mounts, _ := os.ReadFile("/proc/mounts")
	root := regexp.MustCompile(`(?m)^\S+ (\S+) cgroup2 `).FindSubmatch(mounts)
	if root == nil {
		t.Fatal("the test needs a cgroup2 file system")
	}
	dir, err := os.MkdirTemp(string(root[1]), fmt.Sprint("ztmesh-test-", os.Getpid(), "-"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.Remove(dir) })
	f, err := os.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return int(f.Fd())
}

// replaceAddress attaches a program to a cgroup's hook that replaces one IPv4 address with another.
func replaceAddress(t *testing.T, cgroup int, hook uint32, from, to netip.Addr) {
	t.Helper()
	type instruction struct {
		code, registers uint8 // the source register is in the upper four bits
		offset          int16
		immediate       uint32
	}
	const userIP4 = 4 // the offset in struct bpf_sock_addr
	program := []instruction{
		{unix.BPF_LDX | unix.BPF_MEM | unix.BPF_W, 0x12, userIP4, 0},
		{unix.BPF_JMP32 | unix.BPF_JNE, 0x02, 2, binary.NativeEndian.Uint32(from.AsSlice())},
		{unix.BPF_ALU | unix.BPF_MOV, 0x02, 0, binary.NativeEndian.Uint32(to.AsSlice())},
		{unix.BPF_STX | unix.BPF_MEM | unix.BPF_W, 0x21, userIP4, 0},
		{unix.BPF_ALU64 | unix.BPF_MOV, 0x00, 0, 1},
		{unix.BPF_JMP | unix.BPF_EXIT, 0, 0, 0},
	}
	load := struct {
		kind, count uint32
		program     *instruction
		license     *byte
		_           [44]byte
		hook        uint32
	}{kind: unix.BPF_PROG_TYPE_CGROUP_SOCK_ADDR, count: uint32(len(program)), program: &program[0], license: new(byte), hook: hook}
	fd, _, errno := unix.Syscall(unix.SYS_BPF, unix.BPF_PROG_LOAD, uintptr(unsafe.Pointer(&load)), unsafe.Sizeof(load))
	runtime.KeepAlive(load)
	if errno != 0 {
		t.Fatal("load the eBPF program:", errno)
	}
	defer unix.Close(int(fd))
	attach := [...]uint32{uint32(cgroup), uint32(fd), hook}
	if _, _, errno := unix.Syscall(unix.SYS_BPF, unix.BPF_PROG_ATTACH, uintptr(unsafe.Pointer(&attach)), unsafe.Sizeof(attach)); errno != 0 {
		t.Fatal("attach the eBPF program:", errno)
	}
}
