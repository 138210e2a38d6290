package learn_test

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// TestMain lowers rapid's default number of random checks, because each check evaluates many requests. Use
// -rapid.checks to run more.
func TestMain(m *testing.M) {
	rapidtest.ShortChecks, rapidtest.FullChecks = 8, 30
	m.Run()
}

// sent pairs a complete request with the subset of it that a log records.
type sent struct {
	whole  policy.Request
	record traffic.Request
}

// randomTraffic returns random requests for a spec, as recorded by mesh proxies or by other proxies.
func randomTraffic(t *rapid.T, j *learn.Judge) []sent {
	ix, generator := j.Index(), reqgen.New(specgen.TrustDomain, j.Documents())
	random := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
	var out []sent
	for range 100 {
		made, ok := generator.To(random.IntN, spec.Ref{})
		w := made.Request
		if !ok || w.Port == "" || w.Plaintext || w.Time.IsZero() {
			continue
		}
		if !w.TCP && random.IntN(5) == 0 {
			w.Path += []string{"/7", "/", "/*", "/**", "%2Fb", "/;a", "//", "/a%20b", "/{x}", "/./a", strings.Repeat("/a", 20)}[random.IntN(11)]
		}
		w.Authority = ""
		r := traffic.Request{
			Caller: w.CallerID, Service: w.Service, Port: w.Port, TCP: w.TCP, Method: w.Method, Upgrade: w.Upgrade,
			Count: 1, Foreign: random.IntN(2) == 0,
		}
		if r.Path = w.Path; !strings.HasPrefix(w.Path, policy.HealthPath) && (policy.CanonicalPaths(w.Path) != nil || ix.Decide(w).Allowed) {
			r.Path, _, _ = strings.Cut(w.Path, "?")
		}
		if d := ix.Decide(w); !r.Foreign {
			r.First, r.Source, r.Verdict = w.Time, w.Source, traffic.Denied
			if d.Allowed {
				r.Verdict = traffic.Allowed
			}
			if d.Grants != nil {
				r.Grant = d.Grants[random.IntN(len(d.Grants))]
			}
			verified := slices.ContainsFunc(ix.Providers(w.Service), func(p policy.Provider) bool { return p.Enforced })
			if subject := ix.SubjectOf(w.Token); verified && d.Grants != nil && !w.TCP && w.Token.State == policy.TokenValid {
				r.Provider, r.Subject = w.Token.Provider, subject
			}
		} else if random.IntN(2) == 0 {
			r.First = w.Time
		}
		out = append(out, sent{w, r})
	}
	return out
}

func judgeOf(docs []*spec.Document) *learn.Judge {
	return learn.NewJudge(policy.New(specgen.TrustDomain, docs), docs)
}

func yamlOf(docs []*spec.Document) string {
	var texts []string
	for _, d := range docs {
		texts = append(texts, spec.YAML(d))
	}
	return strings.Join(texts, "---\n")
}

// TestReplayNeverGuesses compares a replay's results for records with the results of Decide for the complete
// requests.
func TestReplayNeverGuesses(t *testing.T) {
	var total learn.Counts
	rapidtest.CheckUntil(t, func() bool { return total.Total() > 0 }, func(t *rapid.T) {
		docs := specgen.Valid(t)
		edited := slices.DeleteFunc(specgen.Edited(t, docs), func(d *spec.Document) bool { return d.GetGrant() == nil })
		others := slices.DeleteFunc(slices.Clone(docs), func(d *spec.Document) bool { return d.GetGrant() != nil })
		before, after := judgeOf(docs), judgeOf(append(others, edited...))
		if spec.Check(after.Documents(), specgen.TrustDomain) != nil {
			after = judgeOf(others)
		}
		for _, s := range randomTraffic(t, before) {
			replay := learn.NewReplay(before, after)
			replay.Add(s.record)
			got := replay.Report().Counts
			was, is := before.Index().Decide(s.whole), after.Index().Decide(s.whole)
			lost, gained := was.Allowed && !is.Allowed, is.Allowed && !was.Allowed
			if lost && got.Denied+got.MayBeDenied+got.MayChange == 0 || gained && got.Allowed+got.MayBeAllowed+got.MayChange == 0 ||
				got.Denied > 0 && !lost || got.Allowed > 0 && !gained {
				t.Fatalf("%+v\nrecorded as %+v\nis %+v\nthen %+v\nbut the replay says %+v\n%s\nafter:\n%s", s.whole, s.record, was, is, got, yamlOf(docs), yamlOf(edited))
			}
			total.Denied, total.MayBeDenied = total.Denied+got.Denied, total.MayBeDenied+got.MayBeDenied
		}
	})
	if t.Logf("%d would be denied, %d may", total.Denied, total.MayBeDenied); total.Total() == 0 {
		t.Error("the requests show nothing")
	}
}

// TestSuggestionsAreNarrower checks that random suggestions are valid, that Decide still allows each complete
// request, and that Diff finds no newly allowed request.
func TestSuggestionsAreNarrower(t *testing.T) {
	replaced, kept := 0, 0
	rapidtest.CheckUntil(t, func() bool { return replaced > 0 }, func(t *rapid.T) {
		j := judgeOf(specgen.Valid(t))
		requests, learner := randomTraffic(t, j), learn.NewLearner(j, learn.Options{})
		for _, s := range requests {
			learner.Add(s.record)
		}
		suggestion := learner.Suggest(reqgen.Start)
		after := suggestion.After
		fail := func(format string, args ...any) {
			t.Fatalf(format+"\n%s\nafter:\n%s", append(args, yamlOf(j.Documents()), yamlOf(after.Documents()))...)
		}
		for _, skipped := range suggestion.Skipped {
			if !strings.Contains(skipped.Why, "stop verifying tokens") && !strings.Contains(skipped.Why, "no single path in the grant") {
				fail("skipped: %v", skipped)
			}
		}
		if problems := spec.Check(after.Documents(), specgen.TrustDomain); problems != nil {
			fail("invalid: %v", problems)
		}
		proof := learn.NewProof(j, suggestion)
		for _, s := range requests {
			if err := proof.Add(s.record); err != nil {
				fail("%v: %+v", err, s.record)
			}
			if j.Index().Decide(s.whole).Grants != nil {
				if kept++; !after.Index().Decide(s.whole).Allowed {
					fail("no longer allowed: %+v", s.whole)
				}
			}
		}
		var changed []spec.Key
		for _, c := range suggestion.Changes {
			replaced, changed = replaced+1, append(changed, j.Grant(c.Replaces).Key())
			for _, g := range c.Grants {
				changed = append(changed, g.Key())
			}
		}
		changes, err := policy.Diff(j.Index(), after.Index(), changed, time.Date(2019, 1, 1, 0, 0, 0, 0, time.UTC), func() error { return nil })
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range changes {
			if c.Allowed {
				fail("becomes allowed: %+v", c.Witness)
			}
		}
	})
	if t.Logf("%d grants replaced, %d requests kept", replaced, kept); replaced == 0 {
		t.Error("the requests show nothing")
	}
}
