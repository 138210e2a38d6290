//go:build system

package gameday

import (
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/internal/zttest"
)

var postgresSettings = regexp.MustCompile(`name: pg, (idleTimeout: \w+, )?`)

// editListener changes a setting in the listeners at both ends of the database's connections. The plan announces the drain
// time that the running proxies report, which must cover a login's default lifetime.
func (d *day) editListener() {
	const key = "Workload data/vault"
	d.serial++
	edited := postgresSettings.ReplaceAllString(d.documents[key], fmt.Sprintf("name: pg, idleTimeout: %ds, ", 7200+d.serial))
	c := d.applying(zttest.Documents{key: edited})
	var p struct{ EndedConnections []plan.Warning }
	d.ztctl(0, &p, "plan", "-f", d.write("after.yaml", c.documents))
	for _, connections := range []string{"tunnels to data/vault:pg", "connections of data/teller to data/vault"} {
		var after time.Duration
		for _, w := range p.EndedConnections {
			if text, _, _ := strings.Cut(w.Message, " "); strings.Contains(w.Message, connections) {
				after, _ = time.ParseDuration(text)
			}
		}
		if after < 8*time.Hour {
			d.failf("the plan announces %q, want the %s to end after 8 hours or more", p.EndedConnections, connections)
		}
	}
	d.do(c)
	d.checkNewConnections()
}
