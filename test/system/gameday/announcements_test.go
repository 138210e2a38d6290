//go:build system

package gameday

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
)

// The exit codes of ztctl.
const (
	exitError       = 1
	exitDenied      = 3
	exitUnconfirmed = 4
)

func exitCode(err error) int {
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return exit.ExitCode()
	} else if err != nil {
		return -1
	}
	return 0
}

// ztctl runs a command that must have the given exit code, and decodes its JSON output into out, unless that is nil.
func (d *day) ztctl(code int, out any, args ...string) {
	d.T.Helper()
	text, err := d.TryZtctl(slices.Concat(args, []string{"-o", "json"})...)
	if got := exitCode(err); got != code {
		d.failf("ztctl %s exited with %d, want %d: %v\n%s", strings.Join(args, " "), got, code, err, text)
	}
	if out == nil {
		return
	}
	if err := json.Unmarshal([]byte(text), out); err != nil {
		d.failf("ztctl %s printed %q, want JSON: %v", strings.Join(args, " "), text, err)
	}
}

// write saves documents in a file, and returns its name.
func (d *day) write(name string, parts ...zttest.Documents) string {
	all := zttest.Documents{}
	for _, part := range parts {
		maps.Copy(all, part)
	}
	d.Check(os.WriteFile(d.Path(name), []byte(all.YAML()), 0o600))
	return name
}

// askCan returns the verdicts of "ztctl can".
func (d *day) askCan(probes []*probe) verdicts {
	d.T.Helper()
	out, err := survey(probes, func(p *probe) (bool, error) {
		_, err := d.TryZtctl(append([]string{"can"}, p.question()...)...)
		if exitCode(err) == exitDenied {
			return false, nil
		}
		return true, err
	})
	if err != nil {
		d.failf("ztctl can failed, want a verdict:\n%v", err)
	}
	return out
}

// askPlan returns the new verdicts of the probes that "ztctl plan" announces for a change. The dry runs of block and
// rollback name only documents, so plan provides their meaning.
func (d *day) askPlan(c change) verdicts {
	d.T.Helper()
	var p plan.Plan
	if maps.Equal(c.blocks, d.blocks) {
		d.ztctl(0, &p, "plan", "-f", d.write("after.yaml", c.documents))
	} else {
		d.ztctl(0, &p, "plan", "-f", d.write("after.yaml", c.documents, c.blocks), "--base", d.write("before.yaml", d.documents, d.blocks))
	}
	announced := verdicts{}
	for _, probe := range d.probes {
		has := func(set plan.Requests) bool { return d.contains(set, probe) }
		if allowed := slices.ContainsFunc(p.Allowed, has); allowed || slices.ContainsFunc(p.Denied, has) {
			announced[probe] = allowed
		}
	}
	return announced
}

// contains reports whether a set of a plan contains a probe. It reads the set as a user would, without the evaluator.
// Only the sets of public URLs apply to a gateway's clients, because routes lie between them and a port.
func (d *day) contains(set plan.Requests, p *probe) bool {
	if p.public() && set.Public == nil {
		return slices.ContainsFunc(set.Published, func(public plan.Requests) bool { return d.contains(public, p) })
	}
	if url := set.Public; url != nil && (p.plain != (url.Scheme == "http") || matchesHost(url.ExceptHosts, p.host)) {
		return false
	}
	all := func(m policy.Match) bool {
		return !slices.ContainsFunc(m, func(c policy.Clause) bool { return d.matches(c, p) == c.Not })
	}
	return (set.Public != nil || p.leadsTo(set.Service) && set.Port == p.port) && slices.Contains(set.Callers, p.caller.Workload) &&
		all(set.Where) && !slices.ContainsFunc(set.Except, all)
}

func (d *day) matches(c policy.Clause, p *probe) bool {
	switch c.Field {
	case "method":
		return slices.Contains(c.Values, p.method)
	case "path", "routePath", "cleanPath":
		return slices.ContainsFunc(c.Values, func(pattern string) bool {
			prefix, below := strings.CutSuffix(pattern, "**")
			return pattern == p.target || below && strings.HasPrefix(p.target, prefix)
		})
	case "host":
		return matchesHost(c.Values, p.host)
	case "user", "issuer": // there is only one provider
		return p.hasUser()
	case "claim":
		return p.hasUser() && slices.Contains(c.Values, map[string]string{"sub": p.user.Subject, "groups": p.user.group}[c.Name])
	case "headerIfSent": // no probe sends a header that a Grant tests
		return true
	case "before": // only the Exceptions expire, and not soon
		return true
	case "upgrade", "badToken", "oddPath", "encodedSlash", "preflight", "header", "otherOrigin":
		return false // no probe is such a request
	}
	d.failf("the plan has the clause %q, which the test cannot evaluate; extend the method matches", c)
	return false
}

func matchesHost(patterns []string, host string) bool {
	_, parent, _ := strings.Cut(host, ".")
	return slices.Contains(patterns, host) || slices.Contains(patterns, "*."+parent)
}

// dryRun is the output of a command with --dry-run.
type dryRun struct {
	Changes           []struct{ Kind, Namespace, Name string }
	Warnings          []struct{ Code, Path string }
	Affected, Resumed []proxy
}

type proxy struct {
	Workload, State string
	Optional        bool
}

// documents returns the keys of the changed documents, sorted.
func (r dryRun) documents() (keys []string) {
	for _, c := range r.Changes {
		keys = append(keys, fmt.Sprintf("%s %s/%s", c.Kind, c.Namespace, c.Name))
	}
	slices.Sort(keys)
	return keys
}

// erasures returns the Credentials whose values are erased.
func (r dryRun) erasures() (names []string) {
	for _, w := range r.Warnings {
		if w.Code == spec.CodeValueErased {
			names = append(names, strings.TrimPrefix(w.Path, "Credential "))
		}
	}
	return names
}

// receipt tells which proxies have confirmed a revision.
type receipt struct {
	Revision uint64 `json:",string"`
	Proxies  []proxy
}

// lagging returns the proxies that have not confirmed the revision.
func (r receipt) lagging() []proxy {
	return slices.DeleteFunc(slices.Clone(r.Proxies), func(p proxy) bool { return p.State == "enforced" })
}

// crossesAny reports whether a probe passes through one of the proxies.
func (p *probe) crossesAny(proxies []proxy) bool {
	return slices.ContainsFunc(proxies, func(x proxy) bool { return p.crosses(x.Workload) })
}
