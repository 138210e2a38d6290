//go:build system

package netsplit_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/ledger"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

const (
	// patience is the timeout for operations that normally take a few seconds.
	patience    = 2 * time.Minute
	trustDomain = "split.example"
	// insideVariable is the environment variable that is set when the test process runs inside the new
	// namespaces.
	insideVariable = "NETSPLIT_WITHIN" // without the prefix ZT_, so that a replay command omits it
)

// TestNetsplit injects every kind of fault once per round, in random order.
func TestNetsplit(t *testing.T) {
	// The outer process reads these too, so that go test does not reuse the result of another seed.
	rounds, seed := int(trial.Number(t, "ZT_ROUNDS", 1)), trial.Seed(t)
	if os.Getenv(insideVariable) == "" {
		runInNamespaces(t)
		return
	}
	s := begin(t, rounds, seed)
	faults := []struct {
		name string
		make func(*split)
	}{
		{"follower isolated", (*split).followerIsolated},
		{"leader in the minority", (*split).leaderInMinority},
		{"one-way links", (*split).oneWay},
		{"leader hears nobody", (*split).leaderHearsNobody},
		{"bridge", (*split).bridge},
		{"flapping", (*split).flapping},
		{"leader stopped", (*split).leaderStopped},
		{"administrator in the dark", (*split).adminLosesAnswer},
	}
	for round := range rounds {
		s.Rand.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })
		for _, f := range faults {
			at := time.Now()
			f.make(s)
			s.Check(s.oneLeaderPerTerm())
			t.Logf("round %d, %s: %v", round+1, f.name, time.Since(at).Round(time.Millisecond))
		}
	}
	t.Logf("%+v", s.Ledger.Counts())
}

// runInNamespaces reruns this test in new namespaces.
func runInNamespaces(t *testing.T) {
	args := []string{
		"--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", `mount -t tmpfs tmpfs /run && exec "$@"`, "sh",
		os.Args[0], "-test.run", "^TestNetsplit$", "-test.v", "-test.timeout", "0",
	}
	cmd := exec.CommandContext(t.Context(), "unshare", args...)
	cmd.Env = append(os.Environ(), insideVariable+"=1")
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	if testing.Verbose() { // stream the output, so that long runs show their progress
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	}
	if err := cmd.Run(); err != nil {
		t.Logf("%s", out.Bytes())
		t.Fatalf("the test failed in its namespaces: %v (it needs root, unshare and iproute2)", err)
	}
}

// split holds the state of one test run, which uses one cluster. Server i is attached to network endpoint
// i+1.
type split struct {
	*ledger.Test
	net  *network
	long bool
}

func begin(t *testing.T, rounds int, seed uint64) *split {
	t.Helper()
	s := &split{
		Test: &ledger.Test{
			Test: fleet.NewTest(t, patience), Rand: rand.New(rand.NewPCG(seed, 0)), Writers: 3,
		},
		net: newNetwork(t, 3), long: rounds > 1,
	}
	var servers []*fleet.Server
	for n := 1; n <= 3; n++ {
		servers = append(servers, &fleet.Server{
			Name: fmt.Sprintf("ztd-%d", n), Host: ip(n), LocalHost: "127.0.0.1", Dial: dialIn(n),
			Under: []string{"ip", "netns", "exec", namespace(n)}, Flags: []string{"--log-level", "debug"},
		})
	}
	s.Begin(trustDomain, time.Hour, 2, servers...)
	return s
}

// others returns the indexes of the other two servers.
func others(than int) []int { return []int{(than + 1) % 3, (than + 2) % 3} }

// ends returns the servers' network endpoint numbers.
func ends(servers []int) (out []int) {
	for _, n := range servers {
		out = append(out, n+1)
	}
	return out
}

// faultDuration returns how long a fault lasts. This is few in a short run, and a random longer duration in a
// long run.
func (s *split) faultDuration(few time.Duration) time.Duration {
	if s.long {
		few += time.Duration(s.Rand.Int64N(int64(2 * few)))
	}
	return few
}

// wait leaves the current fault in place for the duration d.
func (s *split) wait(d time.Duration) {
	s.T.Helper()
	select {
	case <-time.After(d):
	case <-s.T.Context().Done():
		s.T.Fatal(s.T.Context().Err())
	}
}

// healAndCheck restores all links, stops the clients, and checks the cluster against the ledger.
func (s *split) healAndCheck(l *ledger.Load) {
	s.T.Helper()
	s.net.heal()
	s.StopAndCheck(l)
}

// elections returns the servers that logged winning an election, keyed by term.
func (s *split) elections() (won map[uint64][]string, err error) {
	won = map[uint64][]string{}
	for _, server := range s.Servers {
		b, err := os.ReadFile(server.Log())
		if err != nil {
			return nil, err
		}
		for line := range bytes.Lines(b) {
			var said struct {
				Msg  string `json:"msg"`
				Term uint64 `json:"term"`
			}
			if json.Unmarshal(line, &said) == nil && said.Msg == "election won" {
				won[said.Term] = append(won[said.Term], server.Name)
			}
		}
	}
	return won, nil
}

// oneLeaderPerTerm returns an error if two servers logged that they won the same term.
func (s *split) oneLeaderPerTerm() error {
	won, err := s.elections()
	if err != nil {
		return err
	}
	if len(won) == 0 {
		return errors.New("no server has logged that it won an election")
	}
	for term, by := range won {
		if len(by) > 1 {
			return fmt.Errorf("several servers won term %d: %s", term, strings.Join(by, ", "))
		}
	}
	return nil
}

// newestTerm returns the newest term in which a server has won an election.
func (s *split) newestTerm() uint64 {
	s.T.Helper()
	won, err := s.elections()
	s.Check(err)
	terms := make([]uint64, 0, len(won))
	for term := range won {
		terms = append(terms, term)
	}
	return slices.Max(terms)
}
