package hostnet

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/netip"
	"os"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/names"
)

// ErrNotIntercepting is returned when a data directory contains no saved interception rules.
var ErrNotIntercepting = errors.New("this agent has no saved interception rules; run it with --intercept first")

// SavedRules returns the rules most recently loaded by the agent that uses dataDir.
func SavedRules(dataDir string) (intercept.Rules, error) {
	file := datadir.Dir(dataDir).InterceptionFile()
	raw, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return intercept.Rules{}, fmt.Errorf("%s: %w", dataDir, ErrNotIntercepting)
	}
	var rules intercept.Rules
	if err == nil {
		err = json.Unmarshal(raw, &rules)
	}
	if err != nil {
		return intercept.Rules{}, fmt.Errorf("%s: %w", file, err)
	}
	return withoutFixedResolver(rules), nil
}

// LoadSavedRules loads the interception rules saved in dataDir into the kernel. The rules reject connections
// until an agent has found out on which ports Envoy listens, unless their Envoy is still running.
func LoadSavedRules(dataDir string, log *slog.Logger) error {
	return withRules(dataDir, log, func(t *intercept.Table, r intercept.Rules) error {
		r.AtBoot = true
		return t.Apply(withRunningEnvoy(dataDir, r))
	})
}

// RemoveSavedRules unloads an agent's interception rules from the kernel. It identifies the rules from the
// copy saved in dataDir. Unloading them terminates every connection that was redirected through Envoy.
func RemoveSavedRules(dataDir string, log *slog.Logger) error {
	return withRules(dataDir, log, func(t *intercept.Table, r intercept.Rules) error {
		if err := t.Remove(r.Workload); err != nil {
			return err
		}
		return os.Remove(datadir.Dir(dataDir).InterceptionFile()) // otherwise the next boot would reload the rules
	})
}

func withRules(dataDir string, log *slog.Logger, do func(*intercept.Table, intercept.Rules) error) error {
	rules, err := SavedRules(dataDir)
	if err != nil {
		return err
	}
	table, err := intercept.Open(log)
	if err != nil {
		return err
	}
	defer table.Close()
	return do(table, rules)
}

// withoutFixedResolver converts rules that an earlier release has saved. Those rules redirect DNS queries to a fixed
// port, on which no agent listens anymore.
func withoutFixedResolver(saved intercept.Rules) intercept.Rules {
	if saved.Resolver.IsValid() {
		saved.Resolver, saved.Resolver6 = netip.AddrPort{}, 0
		saved.DNS = &intercept.DNS{HostUsers: names.HostUsers(), Resolvers: names.HostResolvers(), Restricted: saved.Other6 != 0}
	}
	return saved
}
