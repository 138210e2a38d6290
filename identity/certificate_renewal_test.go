package identity_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
)

// TestRenewAtIsNeverLate checks that a certificate is renewed after 40% to 50% of its lifetime.
func TestRenewAtIsNeverLate(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		life := time.Duration(rapid.Int64Range(int64(time.Minute), int64(400*24*time.Hour)).Draw(t, "life"))
		jitter := rapid.Float64Range(0, 0.999999).Draw(t, "jitter")
		at := identity.RenewAt(start.Add(-identity.Backdate), start.Add(life), jitter).Sub(start)
		if at > life/2 || at < life*4/10-time.Nanosecond {
			t.Fatalf("renewed after %v of %v", at, life)
		}
	})
}

// renewal runs a Renewer in fake time against a server that either fails or issues certificates with a fixed
// lifetime.
type renewal struct {
	tries   []time.Duration // times of the Renew calls, relative to the start
	reports []identity.Renewal
	fail    func(time.Duration) error
}

func (r *renewal) run(t *testing.T, ctx context.Context, life time.Duration, jitter float64) {
	t.Helper()
	began := time.Now()
	err := (&identity.Renewer{
		NotBefore: began.Add(-identity.Backdate), NotAfter: began.Add(life), Now: time.Now, Jitter: func() float64 { return jitter },
		Renew: func(ctx context.Context) (time.Time, time.Time, error) {
			since := time.Since(began)
			r.tries = append(r.tries, since)
			if r.fail != nil {
				if err := r.fail(since); err != nil {
					return time.Time{}, time.Time{}, err
				}
			}
			return time.Now().Add(-identity.Backdate), time.Now().Add(life), ctx.Err()
		},
		Report: func(x identity.Renewal) { r.reports = append(r.reports, x) },
	}).Run(ctx)
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Run returned %v", err)
	}
}

func TestRenewerAtHalfLife(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Hour+time.Second)
		defer cancel()
		var r renewal
		r.run(t, ctx, 2*time.Hour, 0)
		for i, at := range r.tries {
			if want := time.Duration(i+1) * time.Hour; at != want {
				t.Errorf("renewed at %v, want %v", at, want)
			}
		}
		if len(r.tries) != 5 || len(r.reports) != 5 {
			t.Errorf("got %d tries and %d reports, want 5 of each", len(r.tries), len(r.reports))
		}
		for _, x := range r.reports {
			if x.Err != nil || x.Expired || !x.Next.Equal(x.NotAfter.Add(-time.Hour)) {
				t.Errorf("got the report %+v", x)
			}
		}
	})
}

// TestRenewerWithShortLife uses the shortest svidTTL, which equals the backdating period.
func TestRenewerWithShortLife(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute+time.Second)
		defer cancel()
		var r renewal
		r.run(t, ctx, time.Minute, 0)
		if len(r.tries) != 20 || r.tries[0] != 30*time.Second {
			t.Errorf("renewed %d times in ten minutes, want 20: %v", len(r.tries), r.tries)
		}
	})
}

// TestRenewerRetries checks that failed renewals are retried with increasing delays, and that the
// certificate's expiration is reported once.
func TestRenewerRetries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 4*time.Hour)
		defer cancel()
		down := errors.New("no server")
		r := renewal{fail: func(since time.Duration) error {
			if since < 3*time.Hour {
				return down
			}
			return nil
		}}
		began := time.Now()
		r.run(t, ctx, 2*time.Hour, 0)
		for i, at := range r.tries[1:] {
			if gap := at - r.tries[i]; at < 3*time.Hour && (gap < time.Second || gap > 5*time.Minute) {
				t.Errorf("try %d comes %v after the previous one", i+1, gap)
			}
		}
		if r.tries[1]-r.tries[0] != time.Second || r.tries[2]-r.tries[1] != 2*time.Second {
			t.Errorf("the first tries were at %v, want pauses of one and two seconds", r.tries[:3])
		}
		expiries := 0
		var recovered *identity.Renewal
		for i, x := range r.reports {
			if errors.Is(x.Err, identity.ErrExpired) {
				expiries++
			}
			if x.Err == nil && recovered == nil {
				recovered = &r.reports[i]
			}
			if x.Expired != (x.Err != nil && x.NotAfter.Equal(began.Add(2*time.Hour)) && i >= firstExpired(r.reports)) {
				t.Errorf("report %d: %+v", i, x)
			}
		}
		if expiries != 1 {
			t.Errorf("the expiry was reported %d times, want once", expiries)
		}
		if recovered == nil || recovered.Expired {
			t.Errorf("the first report after the server was back: %+v", recovered)
		}
	})
}

// firstExpired returns the index of the first report after the certificate expired.
func firstExpired(reports []identity.Renewal) int {
	for i, x := range reports {
		if x.Expired {
			return i
		}
	}
	return len(reports)
}

// TestRenewerReportsExpiry checks that expiration is reported immediately, even during a long delay between
// attempts.
func TestRenewerReportsExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Hour)
		defer cancel()
		began := time.Now()
		var reported []time.Duration
		err := (&identity.Renewer{
			NotBefore: began, NotAfter: began.Add(2 * time.Hour), Now: time.Now, Jitter: func() float64 { return 0 },
			Renew: func(context.Context) (time.Time, time.Time, error) {
				return time.Time{}, time.Time{}, errors.New("no server")
			},
			Report: func(x identity.Renewal) {
				if errors.Is(x.Err, identity.ErrExpired) {
					reported = append(reported, time.Since(began))
				}
			},
		}).Run(ctx)
		if !errors.Is(err, context.DeadlineExceeded) || len(reported) != 1 || reported[0] != 2*time.Hour {
			t.Errorf("Run returned %v, and the expiry was reported after %v", err, reported)
		}
	})
}

// TestRenewerTimeout checks that a server that does not respond delays a renewal only by the timeout, and
// that a new certificate that has already expired counts as a failure.
func TestRenewerTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Hour)
		defer cancel()
		began := time.Now()
		tries, failed := 0, 0
		err := (&identity.Renewer{
			NotBefore: began, NotAfter: began.Add(2 * time.Hour), Now: time.Now, Timeout: 7 * time.Second,
			Renew: func(ctx context.Context) (time.Time, time.Time, error) {
				switch tries++; tries {
				case 1:
					<-ctx.Done()
					return time.Time{}, time.Time{}, ctx.Err()
				case 2:
					return began, began.Add(time.Minute), nil
				}
				return time.Now(), time.Now().Add(24 * time.Hour), nil
			},
			Report: func(x identity.Renewal) {
				if x.Err != nil {
					failed++
				}
			},
		}).Run(ctx)
		if !errors.Is(err, context.DeadlineExceeded) || tries != 3 || failed != 2 {
			t.Errorf("Run returned %v after %d tries, %d of which failed; want 3 and 2", err, tries, failed)
		}
	})
}

// TestRenewerFollowsTheWallClock checks that a renewal starts within a minute when the wall clock jumps past
// the middle of the certificate's lifetime, as it does after a suspend.
func TestRenewerFollowsTheWallClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		began := time.Now()
		var at time.Duration
		err := (&identity.Renewer{
			NotBefore: began, NotAfter: began.Add(30 * 24 * time.Hour),
			Now: func() time.Time {
				if now := time.Now(); now.Sub(began) < 10*time.Minute {
					return now
				}
				return time.Now().Add(20 * 24 * time.Hour)
			},
			Renew: func(context.Context) (time.Time, time.Time, error) {
				at = time.Since(began)
				return began.Add(20 * 24 * time.Hour), began.Add(50 * 24 * time.Hour), nil
			},
			Report: func(identity.Renewal) {},
		}).Run(ctx)
		if !errors.Is(err, context.DeadlineExceeded) || at < 10*time.Minute || at > 11*time.Minute {
			t.Errorf("Run returned %v, and the certificate was renewed after %v", err, at)
		}
	})
}

func TestRenewerRequiredFields(t *testing.T) {
	err := (&identity.Renewer{Now: time.Now}).Run(t.Context())
	wantErr(t, err, "required")
}

// TestRenewerRetryChannel checks that Retry immediately retries a failed renewal, and has no effect after a
// successful renewal.
func TestRenewerRetryChannel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Hour+time.Minute)
		defer cancel()
		retry, began := make(chan struct{}), time.Now()
		var mu sync.Mutex
		refused, tries := true, []time.Duration(nil) // guarded by mu
		lastTry := func() time.Duration {
			mu.Lock()
			defer mu.Unlock()
			return tries[len(tries)-1]
		}
		go func() {
			time.Sleep(time.Hour + 50*time.Minute) // by now, attempts are five minutes apart
			last := lastTry()
			mu.Lock()
			refused = false
			mu.Unlock()
			retry <- struct{}{}
			synctest.Wait()
			if at := lastTry(); at != time.Hour+50*time.Minute || at == last {
				t.Errorf("the last try was after %v, want a try immediately", at)
			}
			select {
			case retry <- struct{}{}:
				t.Error("the renewer accepts a retry although the renewal has succeeded")
			case <-time.After(time.Minute):
			}
		}()
		err := (&identity.Renewer{
			NotBefore: began, NotAfter: began.Add(2 * time.Hour), Now: time.Now, Jitter: func() float64 { return 0 }, Retry: retry,
			Renew: func(context.Context) (time.Time, time.Time, error) {
				mu.Lock()
				defer mu.Unlock()
				tries = append(tries, time.Since(began))
				if refused {
					return time.Time{}, time.Time{}, errors.New("refused")
				}
				return time.Now(), time.Now().Add(2 * time.Hour), nil
			},
			Report: func(identity.Renewal) {},
		}).Run(ctx)
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Error(err)
		}
	})
}

// TestRenewerNearIssuerEnd checks that a Renewer does not spin while every certificate is shortened to its
// issuer's expiration, and that it still notices a new issuer in time.
func TestRenewerNearIssuerEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		end, tries := time.Now().Add(time.Hour), 0
		ctx, cancel := context.WithDeadline(t.Context(), end.Add(-time.Nanosecond))
		defer cancel()
		var last time.Time
		_ = (&identity.Renewer{
			NotBefore: time.Now().Add(-identity.Backdate), NotAfter: end, Now: time.Now, Jitter: func() float64 { return 0 },
			Renew: func(context.Context) (time.Time, time.Time, error) {
				tries, last = tries+1, time.Now()
				return last.Add(-identity.Backdate), end, nil
			},
			Report: func(identity.Renewal) {},
		}).Run(ctx)
		if tries > 12 || end.Sub(last) > 2*time.Second {
			t.Errorf("%d renewals, of which the last was %v before the end", tries, end.Sub(last))
		}
	})
}

// TestRenewerWithinOneSecond checks that a certificate does not count as shortened merely because it was issued
// in the same second as its predecessor.
func TestRenewerWithinOneSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start, end := time.Now().Add(-time.Hour), time.Now().Add(10*time.Minute) // overdue, as on a clock that is ahead
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		_ = (&identity.Renewer{
			NotBefore: start, NotAfter: end, Now: time.Now,
			Renew: func(context.Context) (time.Time, time.Time, error) { return start, end, nil },
			Report: func(r identity.Renewal) {
				if pause := time.Until(r.Next); pause > time.Second {
					t.Errorf("the next renewal waits for %v", pause)
				}
				cancel()
			},
		}).Run(ctx)
	})
}
