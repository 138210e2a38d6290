//go:build system

package disk_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// patience is the timeout for each wait.
const patience = 2 * time.Minute

// run holds a cluster and the writes that the cluster has acknowledged.
type run struct {
	*fleet.Test
	rng       *rand.Rand
	acked     []string       // names of the workloads whose apply was acknowledged
	asked     int            // the number of apply attempts so far
	smallDisk int            // the index of the server whose data directory is a small file system
	outcomes  map[string]int // the number of faults with each outcome
	started   time.Time
}

// TestDisk injects a disk fault into one of three servers in each cycle. After each cycle, all three servers
// must be voters, have the same state, and contain every acknowledged write.
func TestDisk(t *testing.T) {
	cycles, seed := trial.Length(t, "ZT_DISK_CYCLES", 5, 40), trial.Seed(t)
	until := fleet.Deadline(t)
	r := begin(t, seed)
	faults := []func(int) string{r.damage, r.damage, r.damage, r.syncError, r.fillDisk}
	for n := 0; n < cycles && (until.IsZero() || time.Now().Before(until)); n++ {
		at := time.Now()
		r.write(4)
		server := r.rng.IntN(len(r.Servers))
		what := faults[n%len(faults)](server)
		r.outcomes[what]++
		r.write(2)
		r.checkAll()
		if testing.Verbose() {
			fmt.Printf("cycle %d %s: %s, %v\n", n+1, r.Servers[server].Name, what, time.Since(at).Round(time.Millisecond))
		}
		if t.Failed() {
			t.Fatalf("failed in cycle %d (%s). To replay: make disk SEED=%d N=%d", n+1, what, seed, n+1)
		}
	}
	r.Check(r.WaitConverged(r.Context()))
	t.Logf("%d acknowledged of %d in %v: %v", len(r.acked), r.asked, time.Since(r.started).Round(time.Second), r.outcomes)
	if cycles >= 40 && (r.outcomes["refused, reseeded"] == 0 || r.outcomes["sync error: ended"] == 0) {
		t.Errorf("the faults were not of every kind: %v", r.outcomes)
	}
}

// begin starts three servers. The last server's data directory is on a separate 192 MiB file system.
func begin(t *testing.T, seed uint64) *run {
	t.Helper()
	r := &run{
		Test: fleet.NewTest(t, patience), rng: rand.New(rand.NewPCG(seed, 0)), outcomes: map[string]int{}, started: time.Now(), smallDisk: 2,
	}
	var servers []*fleet.Server
	for i := range 3 {
		servers = append(servers, &fleet.Server{
			Name: fmt.Sprint("s", i+1), Host: r.Block.At(i + 1),
			Flags: []string{"--election-timeout", "500ms", "--disk-reserve", "32"},
		})
	}
	small := servers[r.smallDisk].Dir(r.Site)
	r.Check(os.Mkdir(small, 0o700))
	r.Check(syscall.Mount("tmpfs", small, "tmpfs", 0, "size=192m,mode=0700"))
	t.Cleanup(func() {
		for _, s := range servers {
			if s.Running() {
				s.Kill()
			}
		}
		if err := syscall.Unmount(small, 0); err != nil {
			t.Error(err)
		}
	})
	r.Check(r.Begin(r.Context(), "shop.example", servers))
	return r
}

// write applies n workloads and records those that were acknowledged.
func (r *run) write(n int) {
	for range n {
		name := fmt.Sprint("w", r.asked)
		if r.apply(name, 10*time.Second) == nil {
			r.acked = append(r.acked, name)
		}
	}
}

func (r *run) apply(name string, patience time.Duration) error {
	r.asked++
	yaml := fmt.Sprintf("apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: %s}\nspec: {}\n", name)
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	err := errors.New("no server runs")
	for i, s := range r.Servers {
		if !s.Running() {
			continue
		}
		_, err = r.API(i).Apply(ctx, &ztv1.ApplyRequest{
			Files: []*ztv1.File{{Name: "f.yaml", Content: []byte(yaml)}}, Merge: true, IdempotencyKey: name,
		})
		if err == nil {
			return nil
		}
	}
	return err
}

// checkAll waits until all three servers are voters, and checks that no acknowledged write is missing.
func (r *run) checkAll() {
	r.T.Helper()
	r.Check(r.WaitVoters(r.Context()))
	r.Until("a read", func(ctx context.Context) error {
		there, token := map[string]bool{}, ""
		for {
			resp, err := r.API(r.asked%len(r.Servers)).ListDocuments(ctx, &ztv1.ListDocumentsRequest{Kind: "Workload", PageSize: 1000, PageToken: token})
			if err != nil {
				return err
			}
			for _, d := range resp.Documents {
				there[d.GetDocument().GetMetadata().GetName()] = true
			}
			if token = resp.NextPageToken; token == "" {
				break
			}
		}
		for _, name := range r.acked {
			if !there[name] {
				r.T.Errorf("the apply of workload %s was acknowledged, but the workload is missing", name)
			}
		}
		return nil
	})
	r.Check(r.WaitConverged(r.Context()))
}

// damage kills a server and corrupts a file in its Raft directory. The server must either start with all of
// its data or refuse to start.
func (r *run) damage(n int) string {
	s := r.Servers[n]
	s.Kill()
	file, what := r.damageFile(filepath.Join(s.Dir(r.Site), "raft"))
	log := filepath.Join(r.Dir, "log", s.Name+".log")
	before, err := os.ReadFile(log)
	r.Check(err)
	r.Check(s.Start(r.Site))
	ready := s.Ready(r.Context())
	if ready == nil {
		return "started with all data"
	}
	if s.Running() {
		r.T.Fatalf("after damage to %s (%s) the server neither becomes ready nor ends: %v", file, what, ready)
	}
	r.updateID(n) // a server that refuses to start leaves its data directory unchanged
	said, err := os.ReadFile(log)
	r.Check(err)
	last := string(said[min(len(before), len(said)):])
	if !strings.Contains(last, "not readable") || !strings.Contains(last, "ztd reseed --data-dir") {
		r.T.Fatalf("after damage to %s (%s) the server should say that the file is not readable and to run ztd reseed; it says\n%s", file, what, last)
	}
	return r.reseed(n)
}

// reseed replaces the server with a new member that copies its data from the other servers.
func (r *run) reseed(n int) string {
	s := r.Servers[n]
	r.Until("reseed", func(ctx context.Context) error {
		_, err := r.Command(ctx, "ztd", "reseed", "--data-dir", s.Name)
		return err
	})
	was := r.IDs[n]
	if r.updateID(n); r.IDs[n] == was {
		r.T.Fatal("the server has its old ID after ztd reseed, want a new one")
	}
	kept, err := filepath.Glob(filepath.Join(s.Dir(r.Site), "raft.lost-*"))
	r.Check(err)
	if len(kept) == 0 {
		r.T.Error("ztd reseed did not keep the damaged log in raft.lost-*")
	}
	for _, dir := range kept { // the test does not need the damaged logs
		r.Check(os.RemoveAll(dir))
	}
	r.Check(s.Start(r.Site))
	r.Check(s.Ready(r.Context()))
	return "refused, reseeded"
}

// updateID reads the server's current ID from its data directory.
func (r *run) updateID(n int) {
	id, err := r.ID(r.Servers[n])
	r.Check(err)
	r.IDs[n] = id
}

// damageFile picks a random file in a Raft directory and flips one of its bits, truncates it, or deletes it.
func (r *run) damageFile(dir string) (file, what string) {
	var files []string
	for _, pattern := range []string{"log/*.log", "log/*.log", "snapshots/*.snap", "terms", "acked"} {
		found, err := filepath.Glob(filepath.Join(dir, pattern))
		r.Check(err)
		files = append(files, found...)
	}
	file = files[r.rng.IntN(len(files))]
	b, err := os.ReadFile(file)
	r.Check(err)
	used := max(1, len(bytes.TrimRight(b, "\x00")))
	at := r.rng.IntN(used)
	switch r.rng.IntN(4) {
	case 0, 1:
		b[at] ^= 1 << r.rng.IntN(8)
		r.Check(os.WriteFile(file, b, 0o600))
		return file, fmt.Sprintf("a bit of byte %d of %d flipped", at, used)
	case 2:
		r.Check(os.Truncate(file, int64(at)))
		return file, fmt.Sprintf("cut off at %d of %d", at, used)
	default:
		r.Check(os.Remove(file))
		return file, "taken away"
	}
}

// syncError injects a failure into one of a server's fsync calls. The server must exit immediately, log the
// reason, and lose no data.
func (r *run) syncError(n int) string {
	s := r.Servers[n]
	s.Kill()
	under := s.Under
	// strace counts calls separately for each thread. The failure may occur as early as server startup.
	s.Under = []string{
		"strace", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync",
		"-e", fmt.Sprintf("inject=fsync,fdatasync:error=EIO:when=%d", 4+r.rng.IntN(20)),
	}
	r.Check(s.Start(r.Site))
	s.Under = under
	for tries := 0; s.Running() && tries < 200; tries++ {
		name := fmt.Sprint("w", r.asked)
		if r.apply(name, 5*time.Second) == nil {
			r.acked = append(r.acked, name)
		}
	}
	what := "sync error: ended"
	if s.Running() {
		s.Kill()
		what = "sync error: not reached"
	} else if said := zttest.Tail(r.Log(s.Name), 40); !strings.Contains(said, "input/output error") {
		r.T.Errorf("the server ended after a failed sync, but its log doesn't say %q:\n%s", "input/output error", said)
	}
	// strace has exited, but ztd may still be running for a moment.
	r.Until("the end of "+s.Name, func(context.Context) error {
		f, err := os.Open(filepath.Join(s.Dir(r.Site), "lock"))
		if err != nil {
			return err
		}
		defer f.Close()
		return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	})
	r.Check(s.Start(r.Site))
	r.Check(s.Ready(r.Context()))
	return what
}

// fillDisk fills the small file system. Another server must become the leader, and the cluster must keep
// accepting changes. After space is freed, the server must return to normal.
func (r *run) fillDisk(int) string {
	n := r.smallDisk
	dir := r.Servers[n].Dir(r.Site)
	ballast := filepath.Join(dir, "ballast")
	f, err := os.Create(ballast)
	r.Check(err)
	// The server releases its reserve as soon as the disk is almost full. The ballast must not take that space too.
	var before syscall.Statfs_t
	r.Check(syscall.Statfs(dir, &before))
	if _, err := f.Write(make([]byte, int64(before.Bavail)*before.Bsize)); err != nil && !errors.Is(err, syscall.ENOSPC) {
		r.T.Fatal(err)
	}
	r.Check(f.Close())
	// Both the affected server and its peers must report the full disk.
	isFull := func(want bool) error {
		return fleet.Until(r.Context(), fmt.Sprintf("disk full: %v", want), func(ctx context.Context) error {
			said, err := r.Servers[n].Get(ctx, "/readyz")
			if err != nil || strings.Contains(said, "disk=full") != want {
				return fmt.Errorf("/readyz says %q, %w", said, err)
			}
			for i := range r.Servers {
				resp, err := r.API(i).ListMembers(ctx, &ztv1.ListMembersRequest{Stale: true}) // request the server's own view
				if err != nil {
					return err
				}
				known := false
				for _, m := range resp.Members {
					known = known || m.Id == r.IDs[n] && m.DiskFull == want
				}
				if !known {
					return fmt.Errorf("%s doesn't report it: %v", r.Servers[i].Name, resp.Members)
				}
			}
			return nil
		})
	}
	r.Check(isFull(true))
	r.Until("a leader whose disk is not full", func(ctx context.Context) error {
		leader, err := r.Leader(ctx)
		if err == nil && leader == n {
			err = errors.New("the server with the full disk leads")
		}
		return err
	})
	name := fmt.Sprint("w", r.asked)
	r.Until("a change", func(context.Context) error { return r.apply(name, 5*time.Second) })
	r.acked = append(r.acked, name)
	if !r.Servers[n].Running() {
		r.T.Error("the server ended because its disk is full, want it to continue")
	}
	r.Check(os.Remove(ballast))
	r.Check(isFull(false))
	return "full disk"
}
