package agent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/pod"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// LeavePod takes a pod's proxy out of load balancing, without contacting the control plane. The proxy,
// identified by dataDir, starts to fail its health checks but keeps serving. LeavePod then waits for callers
// to switch to other instances. It does nothing in a pod that has not enrolled.
func LeavePod(ctx context.Context, dataDir string) error {
	envoy := newAdminClient(datadir.FindRuntimeFiles(datadir.Dir(dataDir)), datadir.AdminSocket)
	if _, err := os.Stat(datadir.Dir(dataDir).RecordFile()); errors.Is(err, fs.ErrNotExist) && !envoy.serves(ctx) {
		return nil
	}
	if err := envoy.post(ctx, "/healthcheck/fail"); err != nil {
		return err
	}
	return wait.Sleep(ctx, pod.Notice)
}

// applicationCalls returns the number of requests and connections that Envoy has passed to the applications.
func (c *adminClient) applicationCalls(ctx context.Context) (uint64, error) {
	return c.sumCounters(ctx, `^cluster\.app/.*\.upstream_(rq|cx)_total$`)
}

// sumCounters returns the sum of Envoy's counters whose names match a regular expression.
func (c *adminClient) sumCounters(ctx context.Context, filter string) (sum uint64, err error) {
	body, err := c.get(ctx, "/stats?format=json&type=Counters&filter="+url.QueryEscape(filter))
	if err != nil {
		return 0, err
	}
	var response struct {
		Stats []struct {
			Value uint64 `json:"value"`
		} `json:"stats"`
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return 0, fmt.Errorf("parse Envoy statistics: %w", err)
	}
	for _, s := range response.Stats {
		sum += s.Value
	}
	return sum, nil
}
