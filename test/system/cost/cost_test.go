//go:build system

package cost_test

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

const (
	proxyLimitMiB  = 512 // the Helm chart's limit for a sidecar or a gateway
	serverLimitMiB = 1024

	// maxText limits the text that the lists "documents" and "rules" repeat, in bytes. More would only slow the test down.
	maxText = 3 << 20
)

// sizeCodes lists the problems that limit the size of documents.
var sizeCodes = list(spec.CodeOverQuota, "ZT1002", "ZT1005", "ZT1108", "ZT2859", "ZT2879")

// TestCost generates documents of every kind with two or three lists at their limits, and shortens those lists until the server
// accepts the documents. The server and the proxies must then load and replace them within their memory limits.
func TestCost(t *testing.T) {
	if !enterNamespace(t) {
		return
	}
	for _, kind := range spec.Kinds() {
		if !slices.ContainsFunc(shapes, func(s shape) bool { return s.kind == kind }) {
			t.Errorf("no shape generates the kind %s", kind)
		}
	}
	w := newWorld(t)
	base := shape{}.yaml(nil, nil, 0)
	w.mustSubmit(base)
	w.startProxies()
	for _, seed := range trial.Seeds(t, 1, 5) {
		for i, s := range shapes {
			w.round(s, rand.New(rand.NewPCG(seed, uint64(i))))
			w.mustSubmit(base)
			w.settle()
		}
	}
}

func (w *world) round(s shape, random *rand.Rand) {
	names := slices.Sorted(maps.Keys(s.limits))
	random.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	n, has, long := map[string]int{}, map[string]bool{}, names[:2+random.IntN(2)]
	if s.limits["documents"] > 0 && !slices.Contains(long, "documents") { // many small documents must not get around the quota either
		long = append(slices.Clip(long), "documents")
	}
	for _, name := range names {
		if n[name] = 1; slices.Contains(long, name) {
			n[name] = s.limits[name]
		}
	}
	for _, option := range s.options {
		has[option] = random.IntN(2) == 0
	}
	began, rejections := time.Now(), 0
	defer func() {
		if w.T.Failed() {
			w.T.Logf("the last documents were %s %s with %v and %v", s.kind, s.name, n, has)
		}
	}()
	for {
		if s.repeatedText(n, has) <= maxText {
			problems := w.submit(s.yaml(n, has, 0))
			if problems == nil {
				break
			}
			if rejections++; slices.Max(slices.Collect(maps.Values(n))) == 1 || !slices.Contains(sizeCodes, problems[0].Code) {
				w.T.Fatalf("%s %s with %v and %v: got %v, want a problem only if the documents are large", s.kind, s.name, n, has, problems[0])
			}
		}
		shortened := long[random.IntN(len(long))]
		for n[shortened] == 1 {
			shortened = long[random.IntN(len(long))]
		}
		n[shortened] = n[shortened] * 3 / 5
	}
	lengths := maps.Clone(n)
	maps.DeleteFunc(lengths, func(name string, _ int) bool { return !slices.Contains(long, name) })
	maps.DeleteFunc(has, func(_ string, present bool) bool { return !present })
	w.T.Logf("%s %s: accepted %v %v after %d rejections and %v", s.kind, s.name, lengths, slices.Sorted(maps.Keys(has)), rejections, time.Since(began).Round(time.Millisecond))
	w.settle()
	w.mustSubmit(s.yaml(n, has, 1))
	w.settle()
	w.checkMemory()
}

// checkMemory fails the test if a process has ever exceeded its limit.
func (w *world) checkMemory() {
	w.T.Helper()
	peaks := map[string]int{"server": w.peakMiB(w.Servers[0].Process)}
	for workload, agent := range w.agents {
		peaks[workload] = w.peakMiB(agent)
	}
	w.T.Logf("the highest memory use so far, in MiB: %v", peaks)
	for name, peak := range peaks {
		limit := proxyLimitMiB
		if name == "server" {
			limit = serverLimitMiB
		}
		if peak > limit {
			w.T.Fatalf("%s has used %d MiB, want at most %d", name, peak, limit)
		}
	}
}
