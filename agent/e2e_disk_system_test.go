//go:build system && linux

package agent_test

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// A diskFault makes a file system unwritable and keeps it so until the returned function is called.
type diskFault func(t *testing.T, disk string) (repair func())

// occupy returns a fault in which a process takes all space or inodes, including any that the agent frees.
func occupy(size int) diskFault {
	return func(t *testing.T, disk string) func() {
		logs, n := filepath.Join(disk, "logs"), 0
		check(t, os.Mkdir(logs, 0o700))
		fill := func() {
			for os.WriteFile(filepath.Join(logs, fmt.Sprint(n)), make([]byte, size), 0o600) == nil {
				n++
			}
		}
		fill()
		stop, stopped := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(stopped)
			for {
				select {
				case <-time.After(10 * time.Millisecond):
					fill()
				case <-stop:
					return
				case <-t.Context().Done():
					return
				}
			}
		}()
		return func() {
			close(stop)
			<-stopped
			check(t, os.RemoveAll(logs))
		}
	}
}

func readOnly(t *testing.T, disk string) func() {
	// A child process that another test has just forked may still hold a file open for writing.
	mesh.Until(t, "the disk is read-only", func() bool { return syscall.Mount("", disk, "", syscall.MS_REMOUNT|syscall.MS_RDONLY, "") == nil })
	return func() { check(t, syscall.Mount("", disk, "", syscall.MS_REMOUNT, "")) }
}

// TestUnwritableDisk checks that an agent does not enroll on an unwritable disk, but that an enrolled agent starts,
// serves, renews and receives configuration there. The agent must save its state once the disk is repaired.
func TestUnwritableDisk(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]diskFault{"no space": occupy(4096), "no inodes": occupy(0), "read-only": readOnly} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := mesh.ShortDir(t)
			check(t, syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=2m,nr_inodes=1000,mode=700"))
			t.Cleanup(func() { check(t, syscall.Unmount(disk, syscall.MNT_DETACH)) })
			c := newCluster(t, "10m")
			web := start(t, c.config(t, "shop/web"))
			web.waitServing(t)
			web.stop() // only its certificate is needed
			cfg := withEnvoy(t, c.config(t, "shop/orders"))
			cfg.DataDir = filepath.Join(disk, "state")
			cfg.Now = func() time.Time { return time.Now().Add(8 * time.Minute) } // renew continuously
			file := func(name string) []byte { return must(os.ReadFile(filepath.Join(cfg.DataDir, name)))(t) }
			presented := func(port string) (serial string) {
				t.Helper()
				mesh.Until(t, "Envoy serves port "+port, func() bool {
					cert, err := dial(t, web.cfg.DataDir, net.JoinHostPort(cfg.Address, port))
					if err == nil {
						serial = cert.SerialNumber.String()
					}
					return err == nil
				})
				return serial
			}

			repair := fault(t, disk)
			if err := start(t, cfg).waitError(t); !strings.Contains(err.Error(), "data-dir: ") || len(c.instances("shop/orders")) > 0 {
				t.Fatalf("the first start failed with %q and registered %v", err, c.instances("shop/orders"))
			}
			repair()
			r := start(t, cfg)
			presented("8080")
			r.stop()

			repair = fault(t, disk)
			saved := file("svid.pem")
			cfg.Zone = "north" // changes the registration
			r = start(t, cfg)
			first := presented("8080")
			mesh.Until(t, "Envoy presents a renewed certificate", func() bool { return presented("8080") != first })
			if name != "read-only" {
				mesh.Until(t, "the certificate is saved in the reserve", func() bool { return !bytes.Equal(file("svid.pem"), saved) })
			}
			c.Submit(strings.Replace(fmt.Sprintf(spec, "10m"), "8080", "8081", 1))
			presented("8081")
			check(t, syscall.Kill(r.envoyPID(t, 1), syscall.SIGKILL))
			r.envoyPID(t, 2)
			presented("8081")
			mesh.Until(t, "the status reports the disk and the new zone", func() bool {
				s := r.waitServing(t)
				return s.Disk != nil && s.Zone == "north" && s.Configuration != nil
			})
			r.stop()
			check(t, r.err)

			r = start(t, adopting(t, cfg))
			presented("8081")
			r.detach(t)
			r = start(t, r.cfg).waitReady(t)
			first = presented("8081")
			mesh.Until(t, "the adopted Envoy presents a renewed certificate", func() bool { return presented("8081") != first })
			if len(r.lines("envoy started")) > 0 {
				t.Error("the agent did not adopt Envoy")
			}
			s := r.waitServing(t)
			repair()
			mesh.Until(t, "everything is saved", func() bool {
				s := r.waitServing(t)
				return s.Disk == nil && s.Zone == "north" && !s.Outage.StartsUntil.IsZero()
			})
			r.stop()
			if spare := filepath.Dir(s.AdminSocket); spare != cfg.DataDir {
				if _, err := os.Stat(spare); !errors.Is(err, fs.ErrNotExist) {
					t.Errorf("%s was not removed: %v", spare, err)
				}
			}
			c.Servers[0].Stop()
			start(t, agent.Config{DataDir: cfg.DataDir, Envoy: cfg.Envoy, Now: cfg.Now})
			presented("8081")
		})
	}
}
