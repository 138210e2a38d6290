package identity

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Renewer renews a certificate before it expires. Renewal starts halfway through the certificate's lifetime,
// minus a random jitter of up to a tenth of the lifetime. Failed renewals are retried with backoff, even
// after the certificate has expired.
type Renewer struct {
	// NotBefore and NotAfter are the validity period of the certificate that is in use when Run starts.
	NotBefore, NotAfter time.Time
	// Renew obtains and installs a new certificate. Run calls it with a context that expires after Timeout.
	Renew func(context.Context) (notBefore, notAfter time.Time, err error)
	// Report is called with the result of each renewal attempt, and also when the certificate expires. Report
	// must not block, because Run calls it synchronously. The field is required, because nothing else reveals
	// that a process is running with an expired certificate.
	Report func(Renewal)
	Now    func() time.Time
	// Retry is an optional channel. A value on this channel causes the Renewer to retry a failed renewal
	// immediately.
	Retry <-chan struct{}
	// The Asked channel delivers requests for an immediate renewal. Each request is a buffered channel on
	// which the Renewer sends the result. A request may be nil if the sender does not need the result. The
	// Asked field itself may also be nil.
	Asked <-chan chan<- error
	// Jitter returns a number in [0, 1) that is used to spread out renewal times. By default, the number is
	// random.
	Jitter func() float64
	// Timeout limits each attempt. The default is 30 seconds.
	Timeout time.Duration
}

// Renewal reports the result of one renewal attempt, or the expiration of the certificate.
type Renewal struct {
	Err      error     // nil if the renewal succeeded
	NotAfter time.Time // expiration time of the current certificate
	Expired  bool      // the certificate has expired
	Next     time.Time // time of the next attempt
}

// ErrExpired is reported in a Renewal when the certificate expires between two renewal attempts.
var ErrExpired = errors.New("the certificate expired before it could be renewed")

const (
	renewTimeout = 30 * time.Second
	firstBackoff = time.Second
	maxBackoff   = 5 * time.Minute
	// maxSleep is the longest time that the Renewer sleeps before it checks the wall clock again. A single
	// long timer could miss the renewal time, because timers do not notice when the wall clock jumps after a
	// system suspend or a clock correction.
	maxSleep = time.Minute
)

// RenewAt returns the time at which to renew a certificate. It starts from the midpoint between issuance and
// expiration, and subtracts a tenth of the lifetime multiplied by jitter. The jitter must be in [0, 1).
//
// Certificates are backdated to allow for clock skew, so RenewAt estimates the issuance time by adding
// [Backdate] to notBefore. For a very short-lived certificate, it adds at most half of the validity period.
func RenewAt(notBefore, notAfter time.Time, jitter float64) time.Time {
	issued := notBefore.Add(min(Backdate, notAfter.Sub(notBefore)/2))
	life := notAfter.Sub(issued)
	return issued.Add(life / 2).Add(-time.Duration(jitter * float64(life) / 10))
}

// RenewAgainAt returns the time at which to renew a certificate that has just replaced another one. The
// "replaced" parameter is the expiration time of the previous certificate.
//
// The result is the same as that of [RenewAt], except that it avoids a busy loop. It is at least a second from
// now. If both certificates expire at the same time, they were shortened to their issuer's expiration, and
// renewing is pointless until the issuer is replaced. The next attempt then waits for half of the time that
// remains.
func RenewAgainAt(notBefore, notAfter, replaced, now time.Time, jitter float64) time.Time {
	pause := firstBackoff
	if notAfter.Equal(replaced) {
		pause = max(pause, notAfter.Sub(now)/2)
	}
	return later(RenewAt(notBefore, notAfter, jitter), now.Add(pause))
}

// Run keeps renewing the certificate until ctx is done, and then returns ctx.Err().
func (r *Renewer) Run(ctx context.Context) error {
	if r.Renew == nil || r.Report == nil || r.Now == nil {
		return errors.New("renewer: the Renew, Report and Now fields are required")
	}
	next := RenewAt(r.NotBefore, r.NotAfter, r.jitter())
	expiryReported := false
	for failures := 0; ; {
		var retry <-chan struct{}
		if failures > 0 {
			retry = r.Retry
		}
		asked, err := r.wait(ctx, next, retry, &expiryReported)
		if err != nil {
			return err
		}
		notBefore, notAfter, err := r.attempt(ctx)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err == nil && !r.Now().Before(notAfter) {
			err = errors.New("the renewed certificate has already expired")
		}
		if err != nil {
			next = r.Now().Add(r.backoff(failures))
			failures++
		} else {
			replaced := r.NotAfter
			if notBefore.Equal(r.NotBefore) { // both were issued within a second, so equal ends do not show a shortening
				replaced = time.Time{}
			}
			next = RenewAgainAt(notBefore, notAfter, replaced, r.Now(), r.jitter())
			r.NotBefore, r.NotAfter = notBefore, notAfter
			failures, expiryReported = 0, false
		}
		expired := !r.Now().Before(r.NotAfter)
		expiryReported = expiryReported || expired
		r.Report(Renewal{Err: err, NotAfter: r.NotAfter, Expired: expired, Next: next})
		if asked != nil {
			asked <- err
		}
	}
}

// The wait method blocks until the next renewal attempt is due. It returns early if a value arrives on the
// retry channel or on r.Asked. If the certificate expires during the wait, the method calls r.Report.
func (r *Renewer) wait(ctx context.Context, next time.Time, retry <-chan struct{}, expiryReported *bool) (asked chan<- error, err error) {
	for {
		now := r.Now()
		if !*expiryReported && !now.Before(r.NotAfter) {
			*expiryReported = true
			r.Report(Renewal{Err: ErrExpired, NotAfter: r.NotAfter, Expired: true, Next: next})
		}
		wait := next.Sub(now)
		if wait <= 0 {
			return nil, ctx.Err()
		}
		if left := r.NotAfter.Sub(now); !*expiryReported && left < wait {
			wait = left
		}
		timer := time.NewTimer(min(wait, maxSleep))
		select {
		case <-ctx.Done():
			timer.Stop()
			return nil, ctx.Err()
		case <-retry:
			timer.Stop()
			return nil, nil
		case asked := <-r.Asked:
			timer.Stop()
			return asked, nil
		case <-timer.C:
		}
	}
}

func (r *Renewer) attempt(ctx context.Context) (notBefore, notAfter time.Time, err error) {
	timeout := r.Timeout
	if timeout == 0 {
		timeout = renewTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return r.Renew(ctx)
}

// backoff returns the delay after a failed renewal. The delay starts at one second and doubles after each
// failure. It is capped at five minutes or a twentieth of the certificate's lifetime, whichever is less.
// Jitter then reduces the delay by up to half.
func (r *Renewer) backoff(failures int) time.Duration {
	limit := max(firstBackoff, min(maxBackoff, r.NotAfter.Sub(r.NotBefore)/20))
	d := wait.Backoff{First: firstBackoff, Max: limit}.Delay(failures + 1)
	return d - time.Duration(r.jitter()*float64(d)/2)
}

func (r *Renewer) jitter() float64 {
	if r.Jitter != nil {
		return r.Jitter()
	}
	return rand.Float64()
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
