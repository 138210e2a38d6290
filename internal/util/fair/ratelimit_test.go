package fair

import (
	"context"
	"fmt"
	"net/netip"
	"testing"
	"time"
)

var start = time.Unix(1e9, 0)

func TestClient(t *testing.T) {
	for _, c := range []struct {
		a, b string
		same bool
	}{
		{"2001:db8::1", "2001:db8::ffff:2", true},
		{"2001:db8::1", "2001:db8:0:1::1", false},
		{"192.0.2.1", "::ffff:192.0.2.1", true},
		{"::ffff:192.0.2.1", "::ffff:192.0.2.2", false},
	} {
		if same := Client(netip.MustParseAddr(c.a)) == Client(netip.MustParseAddr(c.b)); same != c.same {
			t.Errorf("%s and %s are the same client: got %v, want %v", c.a, c.b, same, c.same)
		}
	}
}

func TestLimitRemembersAnActiveClient(t *testing.T) {
	l, allowed := NewLimit(60), 0
	for i := range 5 * generation {
		if !l.Allow(fmt.Sprint(i), start) {
			t.Fatalf("the first request of client %d was refused", i)
		}
		if l.Allow("flood", start) {
			allowed++
		}
	}
	if size := len(l.buckets.current) + len(l.buckets.previous); allowed != 60 || size > 2*generation {
		t.Errorf("%d requests passed and the table has %d clients, want 60 and at most %d", allowed, size, 2*generation)
	}
	if !l.Allow("flood", start.Add(time.Second)) {
		t.Error("a request after a pause was refused")
	}
}

func TestBudgetShedsTheHeaviest(t *testing.T) {
	const perSecond, burst, seconds, flood = 500, 2000, 60, 5000
	for _, flooders := range []int{1, 10, 1000} {
		b, allowed := NewBudget(perSecond, burst), 0
		for i := range seconds * flood {
			now := start.Add(time.Duration(i) * time.Second / flood)
			if b.Allow(fmt.Sprint(i%flooders), now) {
				allowed++
			}
			for step := 0; i%(2*flood) == 0 && step < 5; step++ { // somebody logs in every other second
				if !b.Allow(fmt.Sprint("person", i), now) {
					t.Fatalf("with %d flooding clients, step %d of a login after %v was refused", flooders, step, now.Sub(start))
				}
			}
		}
		if least, most := perSecond*seconds, perSecond*seconds+2*burst; allowed < least || allowed > most {
			t.Errorf("%d flooding clients sent %d requests, want %d to %d", flooders, allowed, least, most)
		}
	}
}

func TestQueue(t *testing.T) {
	q := &Queue{MaxActive: 1, MaxWaiting: 3, MaxFromClient: 3}
	has := func(what string, w *waiter, want string) {
		t.Helper()
		got := "waiting"
		if len(w.admitted) > 0 {
			got = map[bool]string{true: "admitted", false: "refused"}[<-w.admitted]
		}
		if got != want {
			t.Fatalf("%s is %s, want %s", what, got, want)
		}
	}
	has("the first request", q.join("a", start), "admitted")
	second, third := q.join("a", start), q.join("a", start)
	has("a request beyond the client's share", q.join("a", start), "refused")
	b, c := q.join("b", start), q.join("c", start)
	has("the heaviest request in the full queue", third, "refused")
	q.Leave("a")
	has("the first light request", b, "admitted")
	has("the second light request", c, "waiting")
	canceled, cancel := context.WithCancel(t.Context())
	if cancel(); q.Enter(canceled, "d", start) {
		t.Fatal("a canceled request got a turn")
	}
	q.Leave("b")
	q.Leave("c")
	has("the heavy client's other request", second, "admitted")
	if q.Leave("a"); q.active != 0 || len(q.byClient) != 0 {
		t.Errorf("after all requests, %d are active and the clients are %v, want none", q.active, q.byClient)
	}
}
