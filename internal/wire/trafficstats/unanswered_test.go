package trafficstats

import (
	"fmt"
	"strings"
	"testing"
	"time"

	metricsv1 "go.opentelemetry.io/proto/otlp/metrics/v1"

	"github.com/ztmesh/ztmesh/internal/wire/answers"
	"github.com/ztmesh/ztmesh/xds"
)

// TestUnanswered follows one port through a series of flushes.
func TestUnanswered(t *testing.T) {
	opened := func(n int64) *metricsv1.Metric { return counter(xds.ConnectedStat, "       in db id", n) }
	judged := func(side, flags, serverFirst, details string, n int64) *metricsv1.Metric {
		return counter(answers.ConnectionsStat, fmt.Sprintf("   %s  %s %s %s db id", flags, serverFirst, details, side), n)
	}
	type flush = []*metricsv1.Metric
	var u Unanswered
	for _, step := range []struct {
		name  string
		flush flush
		want  string
	}{
		{"a one-way protocol", flush{opened(3), judged("in", "-", "-", answers.Unanswered, 3)}, "success=3"},
		{"a missing greeting", flush{opened(1), judged("in", "-", "true", "", 1)}, "abandoned=1"},
		{"resets", flush{opened(3), judged("in", "UR", "-", answers.Unanswered, 2)}, "success=1 server_error=2"},
		{"answers", flush{opened(5), judged("in", "-", "-", answers.Answered, 1)}, "success=5"},
		{"idle connections", flush{judged("in", "-", "-", "", 1)}, ""},
		{"earlier connections that get no answer", flush{opened(1), judged("in", "-", "-", answers.Unanswered, 3)}, "abandoned=3"},
		{"the correction of the total", flush{opened(5)}, "success=3"},
		{"an egress gateway's connections", flush{counter(answers.ConnectionsStat, "   - true  unanswered external db id", 2)}, "incomplete=2"},
		{"the caller's view", flush{judged("tunnel", "-", "-", answers.Unanswered, 4)}, "incomplete=4"},
		{"a stalled response", flush{
			histogram(xds.RequestsStat, " 200  DR   x in http id", 3, 0, 3), counter(answers.StalledStat, " 200  DR   x in http id", 1),
		}, "success=2 abandoned=1"},
	} {
		f := Read(export(step.flush...))
		u.Correct(&f, time.Unix(0, flushTime))
		var got []string
		for _, s := range f.Samples {
			switch {
			case s.Incomplete > 0:
				got = append(got, fmt.Sprint("incomplete=", s.Incomplete))
			case s.Abandoned && OutcomeOf(s) == ServerError:
				got = append(got, fmt.Sprint("abandoned=", s.Count))
			case s.Count > 0:
				got = append(got, fmt.Sprint(OutcomeOf(s), "=", s.Count))
			}
		}
		if strings.Join(got, " ") != step.want {
			t.Errorf("%s: got %v, want %s", step.name, got, step.want)
		}
	}
}
