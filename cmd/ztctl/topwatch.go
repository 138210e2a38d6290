package main

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// topInterval is how often `ztctl top` asks for new data.
const topInterval = 2 * time.Second

// watchTop shows reports until ctx is done. If live is true, it redraws the terminal. Otherwise, it prints a
// report whenever the report's period has advanced. It keeps polling while the servers are unavailable.
func (a *app) watchTop(ctx context.Context, c *client.Client, req *ztv1.GetTrafficRequest, o topOptions, live bool) error {
	var report topReport
	outage := ""
	for {
		call, cancel := a.deadline(ctx)
		resp, err := c.GetTraffic(call, req, client.NoRetry())
		cancel()
		previous, wasOut := report.Until, outage != ""
		switch {
		case ctx.Err() != nil:
			return nil // Ctrl-C is the normal way to stop
		case isTemporary(err):
			outage = fmt.Sprintf("no current data (%s); still trying", printable(status.Convert(err).Message()))
		case err != nil:
			return a.explainTop(err)
		default:
			report, outage = newTopReport(resp, o), ""
		}
		switch {
		case live:
			err = a.drawTop(report, o, outage)
		case outage == "" && !report.Until.Equal(previous):
			err = a.printTop(report, o)
		case outage != "" && !wasOut:
			a.note("%s", outage)
		}
		if err != nil && !isTemporary(err) {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(topInterval):
		}
	}
}

// drawTop replaces the terminal's contents with a report. It omits the rows that do not fit.
func (a *app) drawTop(r topReport, o topOptions, outage string) error {
	const home, clearRight, clearBelow = "\x1b[H", "\x1b[K", "\x1b[J"
	const frame = 6 // the title, the table's header, two blank lines, the note about omitted rows, and the cursor
	const fullWidth = 100
	width, height := a.screen()
	var notes []string
	if outage != "" {
		notes = append(notes, outage)
	}
	r.truncate(max(height-frame-len(notes)-len(r.Gaps), 1))
	var text strings.Builder
	if !r.Until.IsZero() {
		fmt.Fprintf(&text, "traffic in the %s until %s (press Ctrl-C to quit)\n\n", periodText(r.Until.Sub(r.From)), r.Until.Local().Format(time.TimeOnly))
		table := *a
		table.out = &text
		if err := table.printTopTable(r, o, width < fullWidth); err != nil {
			return err
		}
	}
	fmt.Fprintf(&text, "\n%s", strings.Join(append(notes, r.notes()...), "\n"))
	screen := home
	for line := range strings.Lines(text.String()) {
		screen += phrase.Truncate(strings.TrimSuffix(line, "\n"), max(width-1, 1), "") + clearRight + "\n"
	}
	_, err := io.WriteString(a.out, screen+clearBelow)
	return err
}
