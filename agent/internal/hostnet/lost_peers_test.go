package hostnet

import (
	"cmp"
	"context"
	"log/slog"
	"math/bits"
	"net/netip"
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

func TestLostHosts(t *testing.T) {
	t.Parallel()
	const s = time.Second
	db, other := netip.MustParseAddrPort("10.0.0.2:5432"), netip.MustParseAddrPort("10.0.0.3:5432")
	own := uint32(os.Getuid())
	// An application returns the state of its socket at a time after the start of the outage.
	type application func(time.Duration) tcpConnection
	keepalives := func(uid uint32, to netip.AddrPort, idle, interval time.Duration) application {
		return func(now time.Duration) tcpConnection {
			c := tcpConnection{connectionID: connectionID{peer: to, timer: keepaliveTimer}, uid: uid, silence: now % idle}
			if c.expires = idle - c.silence; c.silence < interval {
				c.expires = interval - c.silence
			}
			return c
		}
	}
	// This application writes all the time, so the readings of its period are too low.
	writing := func(idle time.Duration) application {
		return func(now time.Duration) tcpConnection {
			return tcpConnection{connectionID: connectionID{peer: db, timer: keepaliveTimer}, uid: own + 1, expires: idle - s - now%(idle-s), busy: true}
		}
	}
	// The kernel shows no keepalive timer while the proxy has yet to acknowledge the application's data.
	unacknowledged := func(app application, from, until time.Duration) application {
		return func(now time.Duration) tcpConnection {
			c := app(now)
			if now >= from && now < until {
				c.timer = retransmitTimer
			}
			return c
		}
	}
	for name, c := range map[string]struct {
		timer                 byte
		app                   application
		quiet, outage         time.Duration // the silence before the outage, and the time until the next answer
		removed               time.Duration // the time at which the instance leaves the configuration, or 0
		accepts               time.Duration // the time from which the address accepts new connections, or 0
		timeout, from, before time.Duration // the connection ends between from and before, or never
	}{
		"data":                             {timer: retransmitTimer, from: 100 * s, before: 103 * s},
		"data to a removed instance":       {timer: retransmitTimer, removed: time.Minute, from: 100 * s, before: 103 * s},
		"data, with the shortest timeout":  {timer: retransmitTimer, timeout: 12 * s, from: 12 * s, before: 15 * s},
		"data and frequent keepalives":     {timer: retransmitTimer, app: keepalives(own+1, db, 2*s, s), from: 12 * s, before: 15 * s},
		"data and a busy Go program":       {timer: retransmitTimer, app: writing(15 * s), outage: 52 * s},
		"a Go program with a hidden timer": {timer: retransmitTimer, app: unacknowledged(writing(15*s), 22*s, 24*s), outage: 52 * s},
		"a Go program that is seen late":   {timer: retransmitTimer, app: unacknowledged(writing(15*s), 0, 24*s), outage: 52 * s},
		"a busy program with keepalives":   {timer: retransmitTimer, app: writing(5 * s), from: 12 * s, before: 15 * s},
		"data and a pause":                 {timer: retransmitTimer, accepts: 45 * s, outage: 51500 * time.Millisecond},
		"data and a late retransmission":   {timer: retransmitTimer, accepts: 60 * s, outage: 99 * s},
		"data and a moved address":         {timer: retransmitTimer, accepts: 3 * s, from: 12 * s, before: 15 * s},
		"data and a late move":             {timer: retransmitTimer, accepts: 20 * s, from: 26 * s, before: 28 * s},
		"a move, with a longer timeout":    {timer: retransmitTimer, accepts: 3 * s, timeout: 30 * s, from: 30 * s, before: 33 * s},
		"idle and a moved address":         {timer: keepaliveTimer, accepts: 3 * s, from: 12 * s, before: 15 * s},
		"idle and a pause":                 {timer: keepaliveTimer, accepts: 44 * s, outage: 45500 * time.Millisecond},
		"keepalives and a longer timeout":  {timer: keepaliveTimer, app: keepalives(own+1, db, 2*s, s), timeout: 30 * s, from: 30 * s, before: 32 * s},
		"data, with a longer timeout":      {timer: retransmitTimer, timeout: 30 * s, from: 30 * s, before: 33 * s},
		"data after a long silence":        {timer: retransmitTimer, timeout: 12 * s, quiet: 25 * s, outage: 11 * s},
		"idle":                             {timer: keepaliveTimer},
		"frequent keepalives":              {timer: keepaliveTimer, app: keepalives(own+1, db, 2*s, s), from: 12 * s, before: 14 * s},
		"keepalives and a short outage":    {timer: keepaliveTimer, app: keepalives(own+1, db, 2*s, s), outage: 11 * s},
		"keepalives every 10 seconds":      {timer: keepaliveTimer, app: keepalives(own+1, db, 10*s, 3*s), from: 20 * s, before: 22 * s},
		"keepalives to a cluster IP":       {timer: keepaliveTimer, app: keepalives(own+1, netip.MustParseAddrPort("10.96.0.9:5432"), 2*s, s), from: 12 * s, before: 14 * s},
		"the keepalives of Go":             {timer: keepaliveTimer, app: keepalives(own+1, db, 15*s, 15*s)},
		"only a short interval":            {timer: keepaliveTimer, app: keepalives(own+1, db, 60*s, 10*s)},
		"keepalives to another instance":   {timer: keepaliveTimer, app: keepalives(own+1, other, 2*s, s)},
		"keepalives to a local server":     {timer: keepaliveTimer, app: keepalives(own+2, netip.AddrPortFrom(localhost, 5432), 2*s, s)},
		"the keepalives of another proxy":  {timer: keepaliveTimer, app: keepalives(own+2, db, 5*s, 2*s)},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				accepted, _ := callerOf(t, []xds.Peer{{Address: db}, {Address: other}}, nil)
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
				defer cancel()
				start, ended := time.Now(), time.Duration(0)
				l := LostHosts{
					Accepted: accepted, Timeout: cmp.Or(c.timeout, 100*s), Early: cmp.Or(c.timeout, 12*s), Logger: slog.New(slog.DiscardHandler),
					Answers: func(context.Context, netip.AddrPort, xds.PeerCheck) bool {
						return c.accepts > 0 && time.Since(start) >= c.accepts
					},
					Intercepted: func(uid uint32) bool { return uid == own+1 },
					End: func(context.Context, netip.AddrPort, netip.AddrPort) error {
						ended = time.Since(start)
						cancel()
						return nil
					},
				}
				_ = l.run(ctx, func(bool) (all []tcpConnection, _ error) {
					now := time.Since(start)
					if c.removed > 0 && now >= c.removed {
						clear(accepted)
					}
					unanswered := bits.Len(uint(now/(s/5)+1)) - 1 // the pauses start at 200 ms, and double
					if c.timer == keepaliveTimer {
						unanswered = int((now - 3*s) / (2 * s))
					}
					if c.outage == 0 || now < c.outage {
						all = append(all, tcpConnection{connectionID: connectionID{peer: db, timer: c.timer}, uid: own, unanswered: unanswered, silence: c.quiet + now})
					}
					if c.app != nil {
						all = append(all, c.app(now))
					}
					return all, nil
				})
				if ended < c.from || ended > c.before {
					t.Errorf("the connection ended after %v, want %v to %v", ended, c.from, c.before)
				}
			})
		})
	}
}

// TestKeepalivesOfOneApplication checks that an application's short keepalive ends only the connection that carries its data.
func TestKeepalivesOfOneApplication(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	db, own := netip.MustParseAddrPort("10.0.0.2:5432"), uint32(os.Getuid())
	// Each connection of Envoy has its index as its local port.
	type upstream struct {
		earlier  time.Duration // how long before the application it has received its last data
		answered bool
	}
	for name, c := range map[string]struct {
		upstreams []upstream
		closing   bool
		want      []uint16
	}{
		"a bystander":                   {upstreams: []upstream{{earlier: -100 * ms}, {earlier: ms}}, want: []uint16{1}},
		"a tie":                         {upstreams: []upstream{{earlier: ms}, {earlier: 4 * ms}}, want: []uint16{0, 1}},
		"a connection made afterward":   {upstreams: []upstream{{earlier: 12 * time.Second}}},
		"a working connection":          {upstreams: []upstream{{earlier: time.Second}, {answered: true}}},
		"a tie with a working one":      {upstreams: []upstream{{earlier: 100 * ms}, {answered: true}}, want: []uint16{0}},
		"an application that is closed": {upstreams: []upstream{{earlier: time.Second}}, closing: true},
	} {
		l := LostHosts{Timeout: 100 * time.Second, Early: 12 * time.Second, Intercepted: func(uint32) bool { return true }}
		all := []tcpConnection{{connectionID: connectionID{peer: db, timer: keepaliveTimer}, uid: own + 1, expires: time.Second, received: time.Minute, closing: c.closing}}
		for n, u := range c.upstreams {
			id := connectionID{netip.AddrPortFrom(localhost, uint16(n)), db, keepaliveTimer}
			all = append(all, tcpConnection{connectionID: id, uid: own, received: time.Minute + u.earlier})
			if !u.answered {
				all[n+1].unanswered, all[n+1].silence = 5, 15*time.Second
			}
		}
		var got []uint16
		for _, lost := range l.lost(all, callees{}, nil) {
			got = append(got, lost.local.Port())
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: the connections %v ended, want %v", name, got, c.want)
		}
	}
}
