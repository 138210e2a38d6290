package agent

import (
	"context"
	"fmt"
	"strings"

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
	if a.supervisor == nil || level != "debug" && level != "trace" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, envoyproc.AdminTimeout)
	defer cancel()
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
