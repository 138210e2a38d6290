//go:build soak && linux

package soak

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// A series is one measure of one process.
type series struct{ process, measure string }

// sampler measures the processes that run from start to end, and the disks of all servers.
type sampler struct {
	m        *mesh
	began    time.Time
	length   time.Duration
	file     *os.File
	values   map[series][]float64
	excluded map[series]float64 // subtracted from the current sample
	pids     map[string]int
	progress time.Duration // when the next progress line is due
}

func newSampler(m *mesh, length time.Duration) *sampler {
	file, err := os.Create(cmp.Or(os.Getenv("ZT_SAMPLES"), filepath.Join(os.TempDir(), fmt.Sprintf("soak-%d.csv", os.Getpid()))))
	m.Check(err)
	m.T.Cleanup(func() { m.Check(file.Close()) })
	fmt.Fprintln(file, "seconds,process,measure,value")
	fmt.Printf("soak: running for %v in %s; the samples are in %s\n", length, m.Dir, file.Name())
	return &sampler{m: m, began: time.Now(), length: length, file: file, values: map[series][]float64{}, pids: map[string]int{}}
}

func (s *sampler) add(process, measure string, value float64) {
	key := series{process, measure}
	value -= s.excluded[key]
	s.values[key] = append(s.values[key], value)
	fmt.Fprintf(s.file, "%.0f,%s,%s,%.0f\n", time.Since(s.began).Seconds(), process, measure, value)
}

// pick adds the values of named lines in a Prometheus or Envoy listing. The pairs are measures and names.
func (s *sampler) pick(process, listing string, pairs ...string) error {
	lines, found := 0, map[string]string{}
	for line := range strings.Lines(listing) {
		if fields := strings.Fields(line); len(fields) > 1 && fields[0] != "#" {
			name, _, _ := strings.Cut(strings.TrimSuffix(fields[0], ":"), "{")
			found[name] = fields[len(fields)-1]
			lines++
		}
	}
	s.add(process, "series", float64(lines))
	for i := 0; i < len(pairs); i += 2 {
		value, err := strconv.ParseFloat(found[pairs[i+1]], 64)
		if err != nil {
			return fmt.Errorf("%s has no value for %s: %w", process, pairs[i+1], err)
		}
		s.add(process, pairs[i], value)
	}
	return nil
}

func (s *sampler) sample(ctx context.Context, n int) error {
	errs := []error{s.server(ctx, s.m.Servers[0])}
	for _, server := range s.m.Servers {
		errs = append(errs, s.disk(server.Name, serverParts))
	}
	for _, i := range s.m.steady {
		errs = append(errs, s.agent(ctx, i), s.proxy(ctx, i), s.disk(i.Name, map[string]string{"": "agent disk"}))
	}
	if elapsed := time.Since(s.began); elapsed >= s.progress {
		s.progress += time.Minute
		fmt.Printf("soak: %v of %v, %d samples\n", elapsed.Round(time.Second), s.length, n+1)
	}
	return errors.Join(errs...)
}

func (s *sampler) server(ctx context.Context, server *fleet.Server) error {
	// The profile reports the heap right after a collection. The metrics would include the garbage from the profile itself.
	profile, err := server.Get(ctx, "/debug/pprof/heap?gc=1&debug=1")
	if err != nil {
		return err
	}
	_, profile, _ = strings.Cut(profile, "\n# HeapAlloc =")
	var heap float64
	if _, err := fmt.Sscan(profile, &heap); err != nil {
		return fmt.Errorf("the heap of %s: %w", server.Name, err)
	}
	s.add(server.Name, "heap", heap)
	listing, err := server.Get(ctx, "/metrics")
	if err != nil {
		return err
	}
	// Agents choose their servers at random, so the connections that they hold do not count here. They count at the agents.
	held, err := connectionsTo(netip.MustParseAddrPort(server.Node()))
	if err != nil {
		return err
	}
	const goroutinesEach = 4.5 // gRPC's reader, writer and keepalive, and a handler; an xDS stream has one more
	s.excluded = map[series]float64{{server.Name, "descriptors"}: held, {server.Name, "goroutines"}: goroutinesEach * held}
	return errors.Join(s.process(server.Name, server.PID()), s.pick(server.Name, listing,
		"goroutines", "go_goroutines", "traffic edges", "zt_meter_edges", "traffic memory", "zt_meter_history_bytes"))
}

// connectionsTo returns the number of connections to an IPv4 address that their clients have not closed.
func connectionsTo(address netip.AddrPort) (float64, error) {
	table, err := os.ReadFile("/proc/net/tcp")
	const established = 1
	remote := fmt.Sprintf(" %08X:%04X %02X ", binary.NativeEndian.Uint32(address.Addr().AsSlice()), address.Port(), established)
	return float64(strings.Count(string(table), remote)), err
}

func (s *sampler) agent(ctx context.Context, i *edgefleet.Instance) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+i.Address+metricsPort+"/metrics", nil)
	if err != nil {
		return err
	}
	req.Header.Set("Authorization", "Bearer "+metricsToken)
	resp, err := s.m.once.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	listing, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		return fmt.Errorf("the metrics of %s: %s: %v", i.Name, resp.Status, err)
	}
	return errors.Join(s.process(i.Name, i.Agent.AgentPID()), s.pick(i.Name, string(listing), "heap", "zt_agent_heap_live_bytes", "goroutines", "zt_agent_goroutines"))
}

func (s *sampler) proxy(ctx context.Context, i *edgefleet.Instance) error {
	name, socket := i.Name+"-envoy", s.m.Path(i.Name, "envoy-admin.sock")
	listing, err := envoy.NewAdmin(socket).Get(ctx, "/stats")
	if err != nil {
		return err
	}
	pid, err := listener(socket)
	if err != nil {
		return err
	}
	memory, err := envoy.NewAdmin(socket).Get(ctx, "/memory")
	if err != nil {
		return err
	}
	_, memory, _ = strings.Cut(memory, `"allocated":`)
	var heap float64
	if _, err := fmt.Sscanf(strings.TrimLeft(memory, ` "`), "%f", &heap); err != nil {
		return fmt.Errorf("the heap of %s: %w", name, err)
	}
	s.add(name, "heap", heap)
	return errors.Join(s.process(name, pid), s.pick(name, listing))
}

// listener returns the ID of the process that listens on a Unix socket.
func listener(socket string) (int, error) {
	conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: socket})
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	raw, err := conn.SyscallConn()
	if err != nil {
		return 0, err
	}
	var peer *syscall.Ucred
	controlErr := raw.Control(func(fd uintptr) {
		peer, err = syscall.GetsockoptUcred(int(fd), syscall.SOL_SOCKET, syscall.SO_PEERCRED)
	})
	if err := errors.Join(controlErr, err); err != nil {
		return 0, err
	}
	return int(peer.Pid), nil
}

// process adds what the kernel knows about a process. A restart is an error, because it would hide a leak.
func (s *sampler) process(name string, pid int) error {
	before := s.pids[name]
	if s.pids[name] = pid; before != 0 && before != pid {
		return fmt.Errorf("%s has restarted", name)
	}
	files, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	if err != nil {
		return err
	}
	s.add(name, "descriptors", float64(len(files)))
	statm, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
	if err != nil {
		return err
	}
	var size, resident int
	if _, err := fmt.Sscan(string(statm), &size, &resident); err != nil {
		return err
	}
	s.add(name, "rss", float64(resident*os.Getpagesize()))
	return nil
}

// serverParts maps path prefixes in a server's data directory to measures. All other files count as "disk".
var serverParts = map[string]string{
	"raft/audit/": "audit log", "issuance": "issuance journal", "refusals": "refusal journal", "traffic": "traffic history",
	"raft/log/": "raft log", "raft/snapshots/": "snapshots", "decisions/": "decision records",
}

func (s *sampler) disk(name string, parts map[string]string) error {
	sizes := map[string]int64{}
	for _, measure := range parts {
		sizes[measure] = 0
	}
	err := fs.WalkDir(os.DirFS(s.m.Path(name)), ".", func(path string, d fs.DirEntry, err error) error {
		var info fs.FileInfo
		if err == nil {
			info, err = d.Info()
		}
		if errors.Is(err, fs.ErrNotExist) { // the process has just removed it
			return nil
		}
		if err != nil || d.IsDir() || strings.Contains(d.Name(), "reserve") { // the fixed reserve would widen the tolerance
			return err
		}
		measure := "disk"
		for prefix, part := range parts {
			if strings.HasPrefix(path, prefix) {
				measure = part
			}
		}
		sizes[measure] += info.Size()
		return nil
	})
	for measure, size := range sizes {
		s.add(name, measure, float64(size))
	}
	return err
}
