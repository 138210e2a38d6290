package rootrotation

import (
	"crypto/x509"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/identity"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// rootEnding returns a ten-year root that expires at the given time.
func rootEnding(t *testing.T, end time.Time, create func(string, identity.Signing) (*identity.Root, error)) *x509.Certificate {
	t.Helper()
	root, err := create("shop.example", identity.Signing{
		Now: func() time.Time { return end.Add(-identity.RootLife) }, Log: func(identity.Issuance) error { return nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	return root.Certificate()
}

// TestScheduledStep checks which step an automatic rotation runs next, and when.
func TestScheduledStep(t *testing.T) {
	now := time.Date(2040, 1, 1, 0, 0, 0, 0, time.UTC)
	root := func(left time.Duration, r *logv1.Root) Root {
		r.Since = timestamppb.New(now)
		return Root{r, rootEnding(t, now.Add(left), identity.NewRoot)}
	}
	const day, year = 24 * time.Hour, 365 * 24 * time.Hour
	signing, vault := root(400*day, &logv1.Root{}), root(400*day, &logv1.Root{Upstream: "vault"})
	manual := root(10*year, &logv1.Root{Prepared: true})
	automatic := Root{manual.Root, rootEnding(t, now.Add(10*year), identity.NewAutomaticRoot)}
	for name, test := range map[string]struct {
		roots []Root
		step  string
		in    time.Duration
	}{
		"a new root":                       {[]Root{root(10*year, &logv1.Root{})}, "prepare", 8*year - identity.Backdate/5},
		"an expired root":                  {[]Root{root(0, &logv1.Root{})}, "", 0},
		"an upstream root":                 {[]Root{vault}, "", 0},
		"leaving an upstream root":         {[]Root{vault, manual}, "", 0},
		"prepared automatically":           {[]Root{signing, automatic}, "activate", 100 * day},
		"prepared by an admin":             {[]Root{signing, manual}, "activate", 370 * day},
		"prepared by an admin, late":       {[]Root{root(4*day, &logv1.Root{}), manual}, "activate", 3 * day},
		"a prepared root that ends sooner": {[]Root{signing, root(day, &logv1.Root{Prepared: true})}, "", 0},
		"prepared with a wrong clock":      {[]Root{signing, root(11*year, &logv1.Root{Prepared: true})}, "", 0},
		"an old root":                      {[]Root{root(10*year, &logv1.Root{}), signing}, "revoke", 400 * day},
	} {
		if step, due := ScheduledStep(test.roots, now); step != test.step || step != "" && due.Sub(now) != test.in {
			t.Errorf("%s: %q in %v, want %q in %v", name, step, due.Sub(now), test.step, test.in)
		}
	}
}
