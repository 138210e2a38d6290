package main

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestDrain(t *testing.T) {
	for name, c := range map[string]struct{ requestsFor, want time.Duration }{
		"no requests":      {0, quietPeriod},
		"late requests":    {2 * quietPeriod, 3 * quietPeriod},
		"endless requests": {2 * maxDrain, maxDrain},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var requests traffic
				began := time.Now()
				go func() {
					for time.Since(began) < c.requestsFor && pause(t.Context(), time.Second) {
						requests.record()
					}
				}()
				requests.drain()
				if got := time.Since(began); got != c.want {
					t.Errorf("drain returned after %s, want %s", got, c.want)
				}
			})
		})
	}
}
