package agent

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestWorkloadWait checks when a pod without a Workload starts and enrolls, and how often it asks the servers.
func TestWorkloadWait(t *testing.T) {
	const never, day = -time.Second, 24 * time.Hour
	down := errors.New("no server responds")
	rejected := new(nodeclient.Client).Call(t.Context(), nil)
	for _, c := range []struct {
		name                    string
		err                     error         // the result of queries before the Workload appears
		pending, appears, start time.Duration // times since the agent's start
		rejectedEnrollments     int
		maxQueries              int
	}{
		{"the Workload exists", nil, 0, 0, never, 0, 1},
		{"the Workload is about to be accepted", nil, day, 8 * time.Second, never, 0, 13},
		{"the Workload comes later", nil, 3 * time.Second, time.Minute, 3 * time.Second, 0, 45},
		{"the Workload stays pending", nil, day, 5 * time.Minute, maxPending, 0, 70},
		{"the Workload comes after a day", nil, 0, day, 0, 0, 7000},
		{"the servers are down", down, 0, time.Hour, never, 0, 350},
		{"the token is rejected", rejected, 0, time.Hour, never, 0, 90},
		{"the first enrollment is rejected", nil, 0, 0, never, 1, 2},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began, started, queries, warnings, enrolled := time.Now(), never, 0, 0, ""
				confined := false
				err := workloadWait{
					confine: func(refuse bool) { confined = refuse },
					find: func(context.Context) (*ztv1.FindWorkloadResponse, error) {
						if queries++; time.Since(began) >= c.appears {
							return &ztv1.FindWorkloadResponse{Workload: "shop/web"}, nil
						} else if c.err != nil {
							return nil, c.err
						}
						return &ztv1.FindWorkloadResponse{Pending: time.Since(began) < c.pending, Refuse: true}, nil
					},
					enroll: func(_ context.Context, workload string) error {
						if c.rejectedEnrollments--; c.rejectedEnrollments >= 0 {
							return fmt.Errorf("enroll: %w", rejected)
						}
						enrolled = workload
						return nil
					},
					start: func() error {
						if started != never {
							t.Error("the application was started twice")
						}
						if !confined {
							t.Error("the application was started before the pod was confined")
						}
						started = time.Since(began)
						return nil
					},
					warn: func(error) { warnings++ },
				}.run(t.Context())
				if err != nil || enrolled != "shop/web" || queries > c.maxQueries || warnings > 1 {
					t.Errorf("enrolled as %q after %d queries and %d warnings: %v", enrolled, queries, warnings, err)
				}
				if started < c.start || started > c.start+max(c.start/10, minFindPause) || (started == never) != (c.start == never) {
					t.Errorf("the application started after %v, want %v", started, c.start)
				}
				if late := time.Since(began) - c.appears; c.err == nil && late > maxFindPause {
					t.Errorf("the pod enrolled %v after its Workload appeared", late)
				}
			})
		})
	}
}

func TestLeavePodWithoutWorkload(t *testing.T) {
	if err := LeavePod(t.Context(), t.TempDir()); err != nil {
		t.Error(err)
	}
}
