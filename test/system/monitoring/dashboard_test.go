//go:build system

package monitoring_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
)

// checkDashboard waits until every query of the dashboard returns data, and each variable offers the expected value.
// The selection holds the values that replace the variables.
func (p *prometheus) checkDashboard(selection, offered map[string]string) {
	p.T.Helper()
	var dashboard struct {
		Templating struct {
			List []struct{ Name, Type, Query string }
		}
		Panels []struct {
			Title, Type string
			Targets     []struct{ Expr string }
		}
	}
	p.Check(json.Unmarshal([]byte(shipped(p.T, "dashboard.json")), &dashboard))
	pairs := []string{"$__rate_interval", "5m", "$__range", "1h"}
	for name, value := range selection {
		pairs = append(pairs, "$"+name, value)
	}
	expand := strings.NewReplacer(pairs...).Replace

	for _, v := range dashboard.Templating.List {
		if v.Type == "datasource" {
			continue
		}
		m := regexp.MustCompile(`^label_values\((.*), (\w+)\)$`).FindStringSubmatch(expand(v.Query))
		if m == nil {
			p.T.Fatalf("the variable %s has an unsupported query: %s", v.Name, v.Query)
		}
		p.Until("the values of the variable "+v.Name, func(ctx context.Context) error {
			var values []string
			if err := p.get(ctx, "label/"+m[2]+"/values", url.Values{"match[]": {m[1]}}, &values); err != nil || !slices.Contains(values, offered[v.Name]) {
				return fmt.Errorf("got %q (error: %v), want %q among them", values, err, offered[v.Name])
			}
			return nil
		})
	}
	for _, panel := range dashboard.Panels {
		if panel.Type != "row" && len(panel.Targets) == 0 {
			p.T.Errorf("the panel %q has no query", panel.Title)
		}
		for _, target := range panel.Targets {
			p.await(expand(target.Expr))
		}
	}
}
