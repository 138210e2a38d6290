package agent

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"syscall"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
)

// quietComponents lists the components of Envoy whose debug and trace entries contain neither the headers of forwarded
// requests nor the contents of xDS resources.
var quietComponents = []string{"conn_handler", "connection", "dns", "filter", "hc", "init", "jwt", "main", "pool", "rbac", "upstream"}

// limitEnvoyLog keeps the values of credentials out of the log of an Envoy that runs at the debug or trace level. The
// limit is not set on Envoy's command line, so that a proxy without credentials logs everything.
func (a *Agent) limitEnvoyLog(ctx context.Context) error {
	level := a.cfg.Envoy.LogLevel
	if a.supervisor == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, envoyproc.AdminTimeout)
	defer cancel()
	if level != "debug" && level != "trace" {
		if !a.supervisor.HasVerbose() { // an adopted Envoy may run at the level of an earlier configuration
			return nil
		}
		return a.lowerLogLevels(ctx)
	}
	limit := func(envoy *envoyproc.Admin) error {
		if err := envoy.Post(ctx, "/logging?level=info"); err != nil {
			return err
		}
		return envoy.Post(ctx, "/logging?paths="+strings.Join(quietComponents, ":"+level+",")+":"+level)
	}
	var err error
	if a.supervisor.Starting() {
		err = limit(envoyproc.NewAdmin(a.runtime, datadir.NewAdminSocket))
	}
	if err == nil {
		err = limit(a.envoy)
	}
	if old := a.oldEnvoy(); err == nil && old != nil {
		err = limit(old)
	}
	if err != nil {
		return fmt.Errorf("the value is withheld, because Envoy would log it: %w; set envoy-log-level to info", err)
	}
	a.log.Warn("most of Envoy's components now log at the info level, because they would log the values of credentials")
	return nil
}

// lowerLogLevels sets the info level in each Envoy that was started at the debug or trace level.
func (a *Agent) lowerLogLevels(ctx context.Context) error {
	err := lowerLogLevel(ctx, a.envoy)
	if old := a.oldEnvoy(); err == nil && old != nil {
		err = lowerLogLevel(ctx, old)
	}
	if err != nil {
		return fmt.Errorf("the value is withheld, because an Envoy that was started at the debug or trace level may log it: %w", err)
	}
	return nil
}

var verboseOption = regexp.MustCompile(`"log_level": "(debug|trace)"`)

// lowerLogLevel sets the info level in an Envoy that was started at the debug or trace level.
func lowerLogLevel(ctx context.Context, envoy *envoyproc.Admin) error {
	info, err := envoy.Get(ctx, "/server_info")
	if errors.Is(err, syscall.ENOENT) || errors.Is(err, syscall.ECONNREFUSED) { // the next process has the configured level
		return nil
	}
	if err != nil || !verboseOption.Match(info) {
		return err
	}
	return envoy.Post(ctx, "/logging?level=info")
}
