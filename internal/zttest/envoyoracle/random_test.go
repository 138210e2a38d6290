package envoyoracle_test

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/envoyoracle"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

const (
	envoys            = 4
	probesPerWorkload = 150 // the number of requests per workload in each spec
	maxWorkloads      = 3   // the maximum number of workloads tested in each spec
)

// TestRandom compares real Envoy proxies with the evaluator, using random specs and requests that try to
// bypass the policy. If they disagree, it prints the smallest spec and request that it can find.
// `make fuzz-authz N=1000000 SEED=7` sends N requests, starting with spec SEED.
//
// It verifies property P5 in docs/development/testing.md.
func TestRandom(t *testing.T) {
	run := &run{
		t: t, harness: envoyoracle.New(t, specgen.TrustDomain), began: time.Now(), reasons: map[string]int{},
		want:      int64(trial.Length(t, "ZT_PAIRS", 5000, 20_000)),
		generator: rapid.Custom(func(t *rapid.T) []*spec.Document { return specgen.Approved(t, specgen.Valid(t)) }),
	}
	run.next.Store(int64(trial.Seed(t)) - 1)
	var proxies []*envoyoracle.Proxy
	for range envoys {
		proxies = append(proxies, run.harness.Proxy())
	}
	var g errgroup.Group
	for _, p := range proxies {
		g.Go(func() error {
			for run.needsMore() && !run.failed.Load() {
				if err := run.spec(p, int(run.next.Add(1))); err != nil {
					run.failed.Store(true)
					return err
				}
			}
			return nil
		})
	}
	err := g.Wait()
	t.Log(run)
	var found *disagreement
	if errors.As(err, &found) {
		t.Fatal(shrink(proxies[0], found))
	}
	check(t, err)
	if missing := run.uncovered(); missing != nil {
		t.Errorf("no request was decided for the reasons %q: the generators don't cover them", missing)
	}
}

// needsMore reports whether the run should test another spec. An unlucky run continues until it has covered all reasons.
func (r *run) needsMore() bool {
	return r.pairs.Load() < r.want || r.uncovered() != nil && r.pairs.Load() < 5*r.want
}

// uncovered returns the reasons for which no request has been decided. The result is nil for a short run.
func (r *run) uncovered() (missing []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, reason := range []string{
		"grant", "default", "form", "transport", "health", "block", "token", "exception", "external", "login grant", "login token", "tunnel grant",
	} {
		if r.want >= 10_000 && r.reasons[reason] == 0 {
			missing = append(missing, reason)
		}
	}
	return missing
}

// run holds the state of one TestRandom run.
type run struct {
	t         *testing.T
	harness   *envoyoracle.Harness
	generator *rapid.Generator[[]*spec.Document]
	began     time.Time
	want      int64

	next, pairs, specs atomic.Int64
	failed             atomic.Bool

	mu      sync.Mutex // guards the fields below
	reasons map[string]int
	lastLog time.Time
}

func (r *run) String() string {
	pairs, spent := r.pairs.Load(), time.Since(r.began)
	r.mu.Lock()
	defer r.mu.Unlock()
	return fmt.Sprintf("%d pairs of %d specs in %s, %.0f/s: %v", pairs, r.specs.Load(), spent.Round(time.Second), float64(pairs)/spent.Seconds(), r.reasons)
}

// disagreement is a request for which Envoy and the evaluator decide differently.
type disagreement struct {
	seed  int
	docs  []*spec.Document
	probe envoyoracle.Probe
	says  string
}

func (f *disagreement) Error() string { return f.says }

// spec tests some workloads of one random spec.
func (r *run) spec(p *envoyoracle.Proxy, seed int) error {
	docs := r.generator.Example(seed)
	g := reqgen.New(specgen.TrustDomain, docs)
	if seed%4 == 3 {
		docs = specgen.Lengthened(docs)
	}
	s := envoyoracle.NewSpec(specgen.TrustDomain, docs)
	random := rand.New(rand.NewPCG(uint64(seed), 0))
	s.Instances = g.Instances(random.IntN)
	for i := range s.Instances {
		s.Instances[i].Addresses = localSources[1+i%(len(localSources)-1):][:1]
	}
	r.specs.Add(1)
	for _, to := range services(s, g) {
		var probes []envoyoracle.Probe
		for range probesPerWorkload {
			if q, ok := randomProbe(random, s, g, to); ok {
				probes = append(probes, q)
			}
		}
		if len(probes) == 0 {
			continue
		}
		h, err := p.Load(s, to.decider)
		if err != nil {
			return fmt.Errorf("seed %d: %s: %w\n%s", seed, to.decider, err, s.YAML())
		}
		answers, err := h.Send(probes)
		if err != nil {
			return fmt.Errorf("seed %d: %s: %w\n%s", seed, to.decider, err, s.YAML())
		}
		for i, a := range answers {
			if diff := h.Difference(probes[i], a); diff != "" {
				return &disagreement{seed, docs, probes[i], diff}
			}
		}
		r.count(s, probes)
	}
	return nil
}

func (r *run) count(s *envoyoracle.Spec, probes []envoyoracle.Probe) {
	r.mu.Lock()
	for _, q := range probes {
		reason, _, _ := strings.Cut(s.Index.Decide(q.Request.Request).Reason, ":")
		r.reasons[reason]++
		if q.Login != nil && s.FromGateway(q.Request.Request) {
			r.reasons["login "+reason]++
		}
		if q.TCP && s.FromGateway(q.Request.Request) {
			r.reasons["tunnel "+reason]++
		}
	}
	tell := time.Since(r.lastLog) > 10*time.Second
	if tell {
		r.lastLog = time.Now()
	}
	r.mu.Unlock()
	r.pairs.Add(int64(len(probes)))
	if tell {
		r.t.Log(r)
	}
}

// service pairs a service to call with the workload whose proxy authorizes the calls.
type service struct{ ref, decider spec.Ref }

// services returns the spec's services that have the most rules, plus one external service.
func services(s *envoyoracle.Spec, g *reqgen.Generator) []service {
	rules := map[spec.Ref]int{}
	var all []service
	for _, ref := range g.Services() {
		w, _ := s.Index.Workload(ref)
		for _, p := range w.Ports {
			rules[ref] += len(s.Index.Rules(ref, p.Name)) + 3*len(s.Index.Plaintext(ref, p.Name)) + len(s.Index.Entrances(ref, p.Name))
		}
		all = append(all, service{ref, ref})
	}
	slices.SortFunc(all, func(a, b service) int { return cmp.Or(rules[b.ref]-rules[a.ref], a.ref.Compare(b.ref)) })
	all = all[:min(maxWorkloads, len(all))]
	s.Index.Workloads(func(w *policy.Workload) bool {
		for _, e := range s.Index.Externals(w.Ref) {
			all = append(all, service{e.Service, w.Ref})
			return false
		}
		return true
	})
	return all
}

// localSources are the source addresses that a test can use. The first is the default.
var localSources = []netip.Addr{{}, netip.MustParseAddr("127.0.0.2"), netip.MustParseAddr("127.0.0.4"), netip.MustParseAddr("127.1.2.3")}

// randomProbe returns a random request that the test can send.
func randomProbe(random *rand.Rand, s *envoyoracle.Spec, g *reqgen.Generator, to service) (envoyoracle.Probe, bool) {
	r, ok := g.To(random.IntN, to.ref)
	if r = g.WithLogin(random.IntN, r); !ok || forwardsNUL(s, r.Token) {
		return envoyoracle.Probe{}, false
	}
	if to.ref != to.decider {
		r.CallerID, r.Plaintext, r.Source = policy.ID(specgen.TrustDomain, to.decider), false, netip.Addr{}
	}
	if !slices.Contains(localSources, r.Source) {
		r.Source = localSources[max(0, random.IntN(4*len(localSources))-3*len(localSources))]
	}
	r.Instances = s.Instances
	envoyoracle.SetTime(&r, time.Now())
	list := s.Probes(r)
	if len(list) == 0 {
		return envoyoracle.Probe{}, false
	}
	q := list[random.IntN(len(list))]
	if s.ClosesSlowly(q) && random.IntN(32) > 0 {
		q = list[len(list)-1]
	}
	return q, !s.ClosesSlowly(q) || random.IntN(32) == 0
}

// forwardsNUL reports whether the proxy might copy a claim that contains a NUL byte into a header. In that
// case, Envoy allows the request but then fails it; see TestClaimsThatFitNoHeader in test/xds.
func forwardsNUL(s *envoyoracle.Spec, token policy.Token) bool {
	p, ok := s.Index.Provider(token.Provider)
	return ok && len(p.Headers) > 0 && strings.Contains(fmt.Sprint(token.Claims), "\x00")
}
