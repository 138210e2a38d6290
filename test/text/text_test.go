package text

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const trustDomain = "shop.example"

// world runs a server, and a proxy with its agent for each workload of the fixture that has a configuration of interest.
type world struct {
	*edgetest.World
	agents map[string]*edgetest.Agent
}

// resolver resolves only addresses and the names below seen.test, and sends no query.
type resolver struct{}

func (resolver) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	if address, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{address}, nil
	}
	if !strings.HasSuffix(strings.TrimSuffix(host, "."), ".seen.test") {
		return nil, errors.New("no such host")
	}
	return []netip.Addr{netip.MustParseAddr("127.0.0.1")}, nil
}

// olderBootstrap restores the translation of old format commands, which the bootstraps of earlier releases leave on.
const olderBootstrap = "{layered_runtime: {layers: [{name: older, static_layer: {envoy.reloadable_features.remove_legacy_route_formatter: false}}]}}"

func newWorld(t *testing.T) *world {
	t.Helper()
	binary, err := envoy.Find()
	wrapper := filepath.Join(t.TempDir(), "envoy")
	script := fmt.Sprintf("#!/bin/sh\nexec %q --drain-time-s 1 --config-yaml %q \"$@\"\n", binary, olderBootstrap)
	// A child writes the file. If this process did, a concurrent fork could keep it open, and it could not be executed.
	if err = errors.Join(err, exec.CommandContext(t.Context(), "sh", "-c", `printf %s "$1" >"$0" && chmod 700 "$0"`, wrapper, script).Run()); err != nil {
		t.Fatal(err)
	}
	return &world{agents: map[string]*edgetest.Agent{}, World: edgetest.New(t, edgetest.Config{
		Mesh:  mesh.Config{Tune: func(c *controlplane.Config) { c.Resolution.Resolver = resolver{} }},
		Agent: func(c *agent.Config) { c.Envoy.Path = wrapper },
	})}
}

// apply applies documents, starts the proxies of the given workloads, and waits until all proxies enforce the documents.
func (w *world) apply(t *testing.T, docs []*spec.Document, start ...string) {
	t.Helper()
	var texts []string
	for _, d := range docs {
		texts = append(texts, spec.YAML(d))
	}
	revision := w.Submit(strings.Join(texts, "---\n")).GetRevision()
	for _, workload := range start {
		w.agents[workload] = w.Run(workload)
	}
	mesh.Until(t, "the proxies enforce the documents", func() bool {
		waiting := len(w.agents)
		for _, p := range w.Status() {
			if len(p.GetNacks()) > 0 {
				t.Fatalf("the proxy of %s rejected its configuration, want it accepted: %.300v", p.GetWorkload(), p.GetNacks())
			}
			if p.GetEnforcedRevision() >= revision {
				waiting--
			}
		}
		return waiting == 0
	})
}

// TestEveryString puts hostile text into every string of the fixture, and gives the proxies whatever passes validation.
func TestEveryString(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	base := w.parse(t, fixture)
	untested := stringFields("", (&ztv1.Document{}).ProtoReflect().Descriptor())
	for _, d := range base {
		eachSlot("", d.ProtoReflect(), func(s slot) { untested = slices.DeleteFunc(untested, func(f string) bool { return f == s.field }) })
	}
	if len(untested) > 0 {
		t.Errorf("the fixture does not set the fields %q; set them, or add them to exempt with a reason", untested)
	}
	w.apply(t, base, edgeGateway, egressGateway, caller, callee, "wiki/checked")
	all := attacks()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		docs, changed := attacked(t, base, all[name])
		if t.Logf("%s: %d strings changed", name, changed); changed == 0 {
			t.Errorf("validation rejected every value of the attack %q, want some to reach the proxies", name)
		}
		w.apply(t, docs)
	}
}

// attacked returns copies of the documents with the valid changes of an attack, and the number of changed strings. It
// skips a string if the same field has had the same value before.
func attacked(t *testing.T, base []*spec.Document, a attack) (docs []*spec.Document, changed int) {
	t.Helper()
	docs = slices.Clone(base)
	seen := map[[2]string]bool{}
	for i := range docs {
		draft := &spec.Document{Document: proto.CloneOf(docs[i].Document)}
		eachSlot("", draft.ProtoReflect(), func(s slot) {
			if seen[[2]string{s.field, s.value}] {
				return
			}
			seen[[2]string{s.field, s.value}] = true
			kept := []string{s.value}
			a(s, func(values ...string) bool {
				s.put(values...)
				valid := replaceIfValid(t, docs, i, draft)
				if valid {
					kept = values
				}
				return valid
			})
			if s.put(kept...); !slices.Equal(kept, []string{s.value}) {
				changed++
			}
		})
	}
	return docs, changed
}

// replaceIfValid replaces one of the documents, unless validation rejects the result.
func replaceIfValid(t *testing.T, docs []*spec.Document, i int, draft *spec.Document) bool {
	t.Helper()
	parsed, problems := spec.Parse([]spec.File{{Name: "draft.yaml", Content: []byte(spec.YAML(draft))}})
	if len(problems) == 0 {
		problems = spec.Check(slices.Concat(docs[:i], parsed, docs[i+1:]), trustDomain)
	}
	for _, p := range problems {
		if p.Line == 0 && p.Path == "" {
			t.Errorf("a change to %s causes the problem %.300v, want one with a location", draft.Key(), p)
		}
	}
	if len(problems) == 0 {
		docs[i] = parsed[0]
	}
	return len(problems) == 0
}
