package agent

import (
	"bytes"
	"context"
	"net/url"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
)

// An Envoy that the agent runs has no flush timer. It sends its traffic counts whenever its statistics are read (see
// xds.BootstrapConfig.FlushOnAdmin). With a timer, the agent could not get the last counts before it stops Envoy,
// because the flush of an exiting Envoy omits the histograms that count requests.

// flushPoll is the interval between the requests that wait for a flush to finish.
const flushPoll = 10 * time.Millisecond

// flushPeriodically makes Envoy send its traffic counts at regular intervals, until ctx is canceled.
func (c *adminClient) flushPeriodically(ctx context.Context) error {
	for wait.Sleep(ctx, trafficstats.FlushInterval) == nil {
		ctx, cancel := context.WithTimeout(ctx, adminTimeout)
		// Text readouts are the cheapest statistics to search. After a failure, the next flush includes the counts.
		_, _ = c.get(ctx, "/stats?type=TextReadouts&filter="+url.QueryEscape("^$"))
		cancel()
	}
	return nil
}

// flush returns when Envoy has sent all counts that it had at the time of the call.
//
// A flush is asynchronous, and Envoy skips a flush while another is running. If the number of skipped flushes is the
// same in three responses, then the second request has started a flush, which had finished before the third request.
func (c *adminClient) flush(ctx context.Context) error {
	var last []byte
	for same := 0; ; {
		skipped, err := c.get(ctx, "/stats?type=Counters&filter="+url.QueryEscape(`^server\.dropped_stat_flushes$`))
		if err != nil {
			return err
		}
		if !bytes.Equal(skipped, last) {
			last, same = skipped, 0
		}
		if same++; same == 3 {
			return nil
		}
		if err := wait.Sleep(ctx, flushPoll); err != nil {
			return err
		}
	}
}
