//go:build networks

package kubernetes_test

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

const networksData = testdata + "/networks/"

// link is the wide area network between the node and the site branch. It delays packets itself, because many kernels lack netem.
type link struct{ down atomic.Bool }

func newLink(t *testing.T, roundTrip time.Duration) *link {
	l, near, far := &link{}, openTUN(t, "wan"), openTUN(t, "uplink")
	go l.forward(near, far, roundTrip/2)
	go l.forward(far, near, roundTrip/2)
	return l
}

func openTUN(t *testing.T, name string) *os.File {
	fd, request := must(unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)), must(unix.NewIfreq(name))
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		t.Fatalf("FAILED: create the device %s: %v", name, err)
	}
	device := os.NewFile(uintptr(fd), name)
	t.Cleanup(func() { device.Close() })
	return device
}

func (l *link) forward(from, to *os.File, delay time.Duration) {
	type packet struct {
		data []byte
		due  time.Time
	}
	queue := make(chan packet, 4096)
	defer close(queue)
	go func() {
		for p := range queue {
			time.Sleep(time.Until(p.due))
			_, _ = to.Write(p.data) // a link may lose packets
		}
	}()
	for {
		data := make([]byte, 2048)
		n, err := from.Read(data)
		if err != nil {
			return
		}
		if !l.down.Load() {
			queue <- packet{data[:n], time.Now().Add(delay)}
		}
	}
}

// on returns the beginning of a command that runs on a machine, or in the network of the pod if the place is "pod".
func on(place string) string { return networksData + "on.sh " + place + " " }

// asApplication is like on, but runs the command as the intercepted user.
func asApplication(place string) string {
	return on(place) + "setpriv --reuid nobody --regid nogroup --clear-groups "
}

// callFrom returns a command that makes calls as the application in a place.
func callFrom(place string, calls ...string) string {
	return asApplication(place) + "/run/app call '" + strings.Join(calls, "' '") + "'"
}

// A daemon is a command that keeps running on a machine.
type daemon struct {
	command string
	process *os.Process
	ended   chan struct{}
}

func (d *daemon) start() *daemon {
	name := regexp.MustCompile(`on.sh (\S+)`).FindStringSubmatch(d.command)[1]
	cmd := command(fmt.Sprintf(`exec >>"$NODE_DIR/out/%s.log" 2>&1; exec %s`, name, d.command))
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	must(0, cmd.Start())
	d.process, d.ended = cmd.Process, make(chan struct{})
	go func() {
		defer close(d.ended)
		_ = cmd.Wait() // the test kills some daemons
	}()
	return d
}

func startDaemon(command string) *daemon { return (&daemon{command: command}).start() }

// stop ends the daemon gracefully.
func (d *daemon) stop() {
	must(0, d.process.Signal(syscall.SIGTERM))
	<-d.ended
}

// killAll kills every process on a machine.
func killAll(t *testing.T, machine string) { run(t, "kill -KILL $(ip netns pids "+machine+")") }

// startPostgres runs PostgreSQL on a machine.
func startPostgres(t *testing.T, machine string) {
	bin := run(t, "printf '%s\\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1")
	run(t, "install -d -o nobody /run/machines/"+machine+"/data\n"+
		asApplication(machine)+bin+"/initdb --no-sync -U postgres -D data\n"+
		"echo host all all all trust >/run/machines/"+machine+"/data/pg_hba.conf")
	startDaemon(asApplication(machine) + bin + "/postgres -D data -h 0.0.0.0 -p 5433 -k '' -c shared_buffers=1MB -c cluster_name=" + machine)
}
