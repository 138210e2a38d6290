//go:build system

package monitoring_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// speedup is the factor by which the accelerated rules shorten all durations. A range of 5 minutes becomes 25
// seconds, which still covers two traffic reports.
const speedup = 12

// prometheus is a real Prometheus that runs the example configuration. It evaluates the rules as they are shipped,
// and also an accelerated copy, whose alerts have the label accelerated="true".
type prometheus struct {
	*fleet.Test
	process *zttest.Process
	address string
}

func shipped(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile("../../../deploy/monitoring/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// accelerate divides the delays, ranges and offsets in a rule file by speedup.
func accelerate(t *testing.T, rules string) string {
	t.Helper()
	units := map[string]time.Duration{"s": time.Second, "m": time.Minute, "h": time.Hour, "d": 24 * time.Hour}
	duration := regexp.MustCompile(`(for: |\[|offset )(\d+)([smhd])\b`)
	rules = duration.ReplaceAllStringFunc(rules, func(text string) string {
		m := duration.FindStringSubmatch(text)
		var n time.Duration
		if _, err := fmt.Sscan(m[2], &n); err != nil {
			t.Fatal(err)
		}
		return fmt.Sprintf("%s%dms", m[1], (n * units[m[3]] / speedup).Milliseconds())
	})
	return strings.ReplaceAll(rules, "labels: {", `labels: {accelerated: "true", `)
}

// startPrometheus starts Prometheus with the given hosts in place of the example's servers and agents.
func startPrometheus(c *fleet.Test, tokenFile string, servers, agents []string) *prometheus {
	p := &prometheus{Test: c, address: c.Block.At(90) + ":9090"}
	rules := shipped(c.T, "alerts.yaml")
	c.Check(os.WriteFile(c.Path("alerts.yaml"), []byte(rules), 0o600))
	c.Check(os.WriteFile(c.Path("accelerated.yaml"), []byte(accelerate(c.T, rules)), 0o600))
	p.configure(tokenFile, servers, agents)
	var err error
	p.process, err = zttest.Start(zttest.Command{
		Name: "prometheus", Path: "prometheus", Dir: c.Dir, Env: append(fleet.Environment(), "GOGC=400"), Log: c.Log("prometheus"),
		Args: []string{"--config.file=prometheus.yaml", "--storage.tsdb.path=tsdb", "--web.listen-address=" + p.address},
	})
	c.Check(err)
	c.T.Cleanup(p.process.Kill)
	return p
}

// configure writes the example configuration with other hosts, another token file and shorter intervals.
func (p *prometheus) configure(tokenFile string, servers, agents []string) {
	text := strings.NewReplacer(
		"15s", "3s", "/etc/prometheus/ztmesh.token", tokenFile, "[alerts.yaml]", "[alerts.yaml, accelerated.yaml]",
	).Replace(shipped(p.T, "prometheus.yaml"))
	targets := regexp.MustCompile(`targets: \["([\w-]+)(:\d+)".*`)
	text = targets.ReplaceAllStringFunc(text, func(line string) string {
		m, hosts := targets.FindStringSubmatch(line), agents
		if strings.HasPrefix(m[1], "ztd-") {
			hosts = servers
		}
		var list []string
		for _, host := range hosts {
			list = append(list, `"`+host+m[2]+`"`)
		}
		return "targets: [" + strings.Join(list, ", ") + "]"
	})
	var config struct {
		Jobs []struct {
			Static []struct{ Targets []string } `yaml:"static_configs"`
		} `yaml:"scrape_configs"`
	}
	p.Check(yaml.Unmarshal([]byte(text), &config))
	for _, job := range config.Jobs {
		for _, group := range job.Static {
			for _, target := range group.Targets {
				if !strings.HasPrefix(target, "127.") {
					p.T.Fatalf("the example's target %s was not replaced", target)
				}
			}
		}
	}
	p.Check(os.WriteFile(p.Path("prometheus.yaml"), []byte(text), 0o600))
}

// reload makes Prometheus read its configuration again.
func (p *prometheus) reload() { p.Check(syscall.Kill(p.process.PID(), syscall.SIGHUP)) }

// get calls Prometheus's HTTP API and decodes the "data" field of the response.
func (p *prometheus) get(ctx context.Context, path string, params url.Values, data any) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+p.address+"/api/v1/"+path+"?"+params.Encode(), nil)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body := struct {
		Error string
		Data  any
	}{Data: data}
	if err := json.NewDecoder(resp.Body).Decode(&body); err != nil || body.Error != "" {
		return fmt.Errorf("%s: %s %v", resp.Status, body.Error, err)
	}
	return nil
}

// sample is one series in the result of an instant query. Value holds the time and the value.
type sample struct {
	Metric map[string]string
	Value  [2]any
}

func (p *prometheus) query(ctx context.Context, expr string) ([]sample, error) {
	var data struct{ Result []sample }
	err := p.get(ctx, "query", url.Values{"query": {expr}}, &data)
	return data.Result, err
}

// await waits until a query returns a number.
func (p *prometheus) await(expr string) {
	p.T.Helper()
	p.Until(expr, func(ctx context.Context) error {
		samples, err := p.query(ctx, expr)
		for _, s := range samples {
			if s.Value[1] != "NaN" {
				return nil
			}
		}
		return fmt.Errorf("the result is %v (error: %v)", samples, err)
	})
}

// awaitNone waits until a query returns nothing.
func (p *prometheus) awaitNone(expr string) {
	p.T.Helper()
	p.Until("no result for "+expr, func(ctx context.Context) error {
		samples, err := p.query(ctx, expr)
		if len(samples) > 0 {
			return fmt.Errorf("the result is %v", samples)
		}
		return err
	})
}

// awaitFired waits until an accelerated alert with the given label matchers has fired.
func (p *prometheus) awaitFired(alert, matchers string) {
	p.T.Helper()
	p.await(fmt.Sprintf(`last_over_time(ALERTS{alertname=%q, alertstate="firing", accelerated="true", %s}[1h])`, alert, matchers))
}

// rule is the status of an alert rule.
type rule struct {
	Name, Health, LastError string
	LastEvaluation          time.Time
	Alerts                  []struct{ Labels, Annotations map[string]string }
}

// awaitRules waits until Prometheus has evaluated every rule after this call, and the status of each rule passes a check.
func (p *prometheus) awaitRules(what string, check func(rule) error) {
	p.T.Helper()
	since := time.Now()
	p.Until(what, func(ctx context.Context) error {
		var data struct{ Groups []struct{ Rules []rule } }
		if err := p.get(ctx, "rules", nil, &data); err != nil || len(data.Groups) == 0 {
			return fmt.Errorf("no rules are loaded (error: %v)", err)
		}
		for _, group := range data.Groups {
			for _, r := range group.Rules {
				if r.Health != "ok" || r.LastEvaluation.Before(since) {
					return fmt.Errorf("%s has not been evaluated successfully: %s", r.Name, r.LastError)
				}
				if err := check(r); err != nil {
					return err
				}
			}
		}
		return nil
	})
}
