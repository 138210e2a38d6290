package hostnet

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestSlowProxyDoesNotDelayConnects(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		start, result := time.Now(), make(chan bool, 1)
		time.AfterFunc(peerResponseTimeout, func() { result <- false })
		time.Sleep(reusedTimeout)
		if !awaitListening(result, start) || time.Since(start) >= firstRetransmission {
			t.Errorf("a slow proxy must count as alive before the client retransmits, but the check took %v", time.Since(start))
		}
		time.Sleep(time.Second)
		if awaitListening(result, start) {
			t.Error("the result after a slow dial was ignored")
		}
	})
}
