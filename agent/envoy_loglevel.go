package agent

import (
	"context"
	"fmt"
	"strings"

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
	err := a.envoy.Post(ctx, "/logging?level=info")
	if err == nil {
		err = a.envoy.Post(ctx, "/logging?paths="+strings.Join(quietComponents, ":"+level+",")+":"+level)
	}
	if err != nil {
		return fmt.Errorf("the value is withheld, because Envoy would log it: %w; set envoy-log-level to info", err)
	}
	a.log.Warn("most of Envoy's components now log at the info level, because they would log the values of credentials")
	return nil
}
