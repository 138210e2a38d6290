package main

import (
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"
)

// TestPingDelay checks that an agent reports the part of its longest silence that follows its ping.
func TestPingDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &proxy{instance: instance{Kind: agents}}
		client, server := net.Pipe()
		time.AfterFunc(relayPingAfter+3*time.Second, func() { server.Write([]byte("a")); server.Close() })
		if _, err := io.Copy(io.Discard, &observedConn{client, func() {}, &p.traffic}); err != nil {
			t.Fatal(err)
		}
		if got := p.counters().PingDelay; got != 3*time.Second {
			t.Errorf("got %s, want 3s", got)
		}
		if p.resetCounters(nil); p.counters().PingDelay != 0 {
			t.Error("the delay outlasts a reset")
		}
	})
}
