package admission

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
)

// TestNodeCalls checks that an instance that exceeds its rate limit receives a retry delay, and that other
// instances are not affected.
func TestNodeCalls(t *testing.T) {
	now := time.Unix(1e9, 0)
	l := NewCalls(func() time.Time { return now })
	for i := range nodeBurst {
		if err := l.Node("a"); err != nil {
			t.Fatalf("call %d: %v", i, err)
		}
	}
	err := l.Node("a")
	st, _ := apierr.Status(err)
	if st.Code() != codes.ResourceExhausted || len(st.Details()) != 1 {
		t.Fatalf("one more: %v", err)
	}
	if r, ok := st.Details()[0].(*errdetails.RetryInfo); !ok || r.RetryDelay.AsDuration() < 5*time.Second {
		t.Errorf("the hint is %v", st.Details())
	}
	if err := l.Node("b"); err != nil {
		t.Errorf("another instance: %v", err)
	}
	now = now.Add(time.Second)
	if err := l.Node("a"); err != nil {
		t.Errorf("a second later: %v", err)
	}
}

// TestLimitOfQuestions checks that an admin who makes too many expensive queries is rate-limited, and that
// other admins are not.
func TestLimitOfQuestions(t *testing.T) {
	now := time.Unix(1e9, 0)
	l := NewCalls(func() time.Time { return now })
	for i := range queryBurst {
		if err := l.Question("ada"); err != nil {
			t.Fatalf("question %d: %v", i, err)
		}
	}
	if st, _ := apierr.Status(l.Question("ada")); st.Code() != codes.ResourceExhausted {
		t.Errorf("one more: %v", st)
	}
	now = now.Add(time.Second)
	if err := errors.Join(l.Question("bob"), l.Question("ada")); err != nil {
		t.Errorf("another admin, or a second later: %v", err)
	}
}

// TestCallsAreForgotten checks that the rate limiters of idle instances are evicted, so that memory use stays
// bounded.
func TestCallsAreForgotten(t *testing.T) {
	now := time.Unix(1e9, 0)
	l := NewCalls(func() time.Time { return now })
	for i := range maxNodes + 10 {
		if err := l.Node(fmt.Sprint(i)); err != nil {
			t.Fatal(err)
		}
		if i == maxNodes-1 {
			now = now.Add(time.Minute)
		}
	}
	if n := len(l.nodes); n > 100 {
		t.Errorf("%d nodes are remembered after a minute without calls", n)
	}
}

// TestEnrolmentsAreBounded checks the limit on concurrent enrollments.
func TestEnrolmentsAreBounded(t *testing.T) {
	l := NewCalls(time.Now)
	var leaves []func()
	for i := range maxEnrolling {
		leave, err := l.Enrol(fmt.Sprint(i))
		if err != nil {
			t.Fatal(err)
		}
		leaves = append(leaves, leave)
	}
	_, err := l.Enrol("another")
	if st, _ := apierr.Status(err); st.Code() != codes.ResourceExhausted {
		t.Errorf("one more: %v", err)
	}
	leaves[0]()
	if _, err := l.Enrol("another"); err != nil {
		t.Errorf("after one was done: %v", err)
	}
}

// TestOneAddressEnrols checks that enrollments from one address cannot use up all enrollment slots.
func TestOneAddressEnrols(t *testing.T) {
	l := NewCalls(time.Now)
	for n := range 2 * maxEnrolling {
		leave, err := l.Enrol("192.0.2.7")
		if (err == nil) != (n < maxEnrollingFrom) {
			t.Fatalf("call %d: %v", n, err)
		}
		if err == nil && n < maxEnrollingFrom {
			defer leave()
		}
	}
	leave, err := l.Enrol("192.0.2.8")
	if err != nil {
		t.Fatalf("another address: %v", err)
	}
	leave()
	if len(l.from) != 1 {
		t.Errorf("addresses without enrolments are remembered: %v", l.from)
	}
}

// TestPlacesAreLimited checks that an instance cannot fill the replicated log and the audit log by repeatedly
// changing its registration.
func TestPlacesAreLimited(t *testing.T) {
	now := time.Unix(1e9, 0)
	l := NewCalls(func() time.Time { return now })
	for i := range moveBurst {
		if err := l.Move("a"); err != nil {
			t.Fatalf("place %d: %v", i, err)
		}
	}
	if st, _ := apierr.Status(l.Move("a")); st.Code() != codes.ResourceExhausted {
		t.Errorf("one more: %v", st)
	}
	if err := l.Move("b"); err != nil {
		t.Errorf("another instance: %v", err)
	}
	now = now.Add(moveInterval)
	if err := l.Move("a"); err != nil {
		t.Errorf("later: %v", err)
	}
}
