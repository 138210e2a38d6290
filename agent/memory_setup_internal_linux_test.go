package agent

import (
	"fmt"
	"os/exec"
	"syscall"
	"testing"
)

// TestDefaultHeapOutlivesAgent finds a process that an agent has started when less memory was available.
func TestDefaultHeapOutlivesAgent(t *testing.T) {
	const earlier, configured = 123 << 20, 456 << 20
	dir := t.TempDir()
	envoy := exec.Command("sh", "-c", "echo; read line", "--socket-path", fmt.Sprintf(`@ztagent{"dataDir": %q, "derivedHeap": %d}`, dir, earlier))
	envoy.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	in, _ := envoy.StdinPipe() // an error also fails the start
	out, _ := envoy.StdoutPipe()
	if err := envoy.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		in.Close()
		_ = envoy.Wait() // the script fails at the end of its input
	}()
	if _, err := out.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	for setting, want := range map[uint64][2]uint64{0: {earlier, earlier}, configured: {configured, 0}} {
		a, err := New(Config{DataDir: dir, Envoy: Envoy{Path: "envoy", Adopt: true, MaxHeap: setting}})
		if err != nil {
			t.Fatal(err)
		}
		if o := a.supervisorOptions(); [2]uint64{o.MaxHeap, o.DerivedHeap} != want {
			t.Errorf("MaxHeap %d: got the limit %d and the recorded default %d, want %v", setting, o.MaxHeap, o.DerivedHeap, want)
		}
	}
}
