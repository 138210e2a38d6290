package app

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/internal/settings"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Day is the length of the unit "d" in a duration.
const Day = 24 * time.Hour

// A Direction selects the day of a time that has no date, such as 14:30.
type Direction int

// The directions.
const (
	Today Direction = iota
	Past            // the latest occurrence
	Next            // the next occurrence
)

const timeExamples = "14:30, 2026-08-01, \"2026-08-01 14:30\" or 2026-08-01T14:30:00Z"

// parseTime parses a date, a time of day, or both. A time without a zone is in the zone of now.
func parseTime(text string, now time.Time, dir Direction) (time.Time, bool) {
	text = strings.ToUpper(strings.TrimSpace(text))
	if rest, ok := strings.CutSuffix(text, "UTC"); ok {
		text = strings.TrimSpace(rest) + "Z"
	}
	for _, zone := range []string{"", "Z07:00", "Z0700", " Z07:00", " Z0700"} {
		if t, err := time.ParseInLocation(time.DateOnly+zone, text, now.Location()); err == nil {
			return t, true
		}
		for _, clock := range []string{"15:04:05" + zone, "15:04" + zone} {
			for _, date := range []string{time.DateOnly + "T", time.DateOnly + " "} {
				if t, err := time.ParseInLocation(date+clock, text, now.Location()); err == nil {
					return t, true
				}
			}
			if t, err := time.ParseInLocation(clock, text, time.UTC); err == nil {
				if zone == "" {
					return onDay(t, now, dir), true
				}
				return onDay(t, now.In(t.Location()), dir), true
			}
		}
	}
	return time.Time{}, false
}

// onDay returns the time at which a clock in the zone of now shows the given time of day.
func onDay(clock, now time.Time, dir Direction) time.Time {
	after := func(days int) time.Time {
		return time.Date(now.Year(), now.Month(), now.Day()+days, clock.Hour(), clock.Minute(), clock.Second(), clock.Nanosecond(), now.Location())
	}
	switch t := after(0); {
	case dir == Past && t.After(now):
		return after(-1)
	case dir == Next && !t.After(now):
		return after(1)
	default:
		return t
	}
}

// ParseTime parses a flag value as a date, a time of day, or both.
func ParseTime(flag, text string, now time.Time, dir Direction) (time.Time, error) {
	t, ok := parseTime(text, now, dir)
	if !ok {
		return t, cli.WithHint(fmt.Errorf("%s %q is not a valid time", flag, text), "use a time such as %s", timeExamples)
	}
	return t, nil
}

// ParsePast is like ParseTime, but also accepts a duration before now.
func ParsePast(flag, text string, now time.Time) (time.Time, error) {
	if ago, err := settings.ParseDuration(text); err == nil {
		return now.Add(-ago), nil
	}
	return ParseTime(flag, text, now, Past)
}

// AtFlag adds the --at flag, which sets the time at which requests are evaluated.
func AtFlag(cmd *cobra.Command, at *string) {
	cmd.Flags().StringVar(at, "at", "", "evaluate requests at this `TIME`, such as 18:00 or 2026-08-01T18:00:00Z (default: now)")
}

// ParseAt parses the value of --at. It returns the current time if the value is empty.
func (a *App) ParseAt(at string) (time.Time, error) {
	if at == "" {
		return a.Now(), nil
	}
	return ParseTime("--at", at, a.Now(), Today)
}

// A bound is a flag value that sets one end of a period, as a time or as a distance from now. The flag only checks
// the syntax, because the meaning depends on the clock and on the other end. See resolvePeriods.
type bound struct {
	flag, text string
	resolve    func(now time.Time) error // nil if the flag for the other end resolves this one
}

func (b *bound) Set(text string) error {
	if _, isTime := parseTime(text, time.Time{}, Today); !isTime {
		if _, err := settings.ParseDuration(text); err != nil {
			return errors.New("must be a positive duration such as 7d, 36h or 90m, or a time such as " + timeExamples)
		}
	}
	b.text = text
	return nil
}

func (b *bound) String() string { return b.text }

func (*bound) Type() string { return "period" }

// distance returns the value as a duration. It reports false if the value is a time.
func (b *bound) distance() (d time.Duration, ok bool, err error) {
	if d, err = settings.ParseDuration(b.text); err != nil {
		return 0, false, nil //nolint:nilerr // Set has checked that the text is a time
	} else if d <= 0 {
		err = cli.WithHint(fmt.Errorf("--%s must be positive, not %s", b.flag, d), "specify a duration such as 10m or 7d, or a time such as %s", timeExamples)
	}
	return d, true, err
}

// resolvePeriods gives the period flags of a command their values.
func (a *App) resolvePeriods(cmd *cobra.Command) (err error) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if b, ok := f.Value.(*bound); ok && b.resolve != nil && err == nil {
			err = b.resolve(a.Now())
		}
	})
	return err
}

// PeriodFlag adds a flag for a period that starts now. The flag accepts the period's length or its end. The variable's
// current value is the flag's default, and zero means that there is no default. For a period in the past, use Period.
func PeriodFlag(cmd *cobra.Command, d *time.Duration, name, usage string) {
	b := &bound{flag: name, text: PeriodText(*d)}
	b.resolve = func(now time.Time) error {
		if b.text == "" {
			return nil
		}
		if length, ok, err := b.distance(); ok {
			*d = length
			return err
		}
		end, _ := parseTime(b.text, now, Next)
		if !end.After(now) {
			return cli.WithHint(fmt.Errorf("--%s %s is in the past", name, b.text), "specify the time at which the period ends, or a duration such as 1h")
		}
		*d = end.Sub(now.Truncate(time.Second))
		return nil
	}
	cmd.Flags().Var(b, name, usage)
}

// A Period is a span of time in the past. Its flags set the fields before the command runs.
type Period struct {
	Since time.Time     // zero if the period has no start
	Until time.Time     // zero if the period lasts until now
	Ago   time.Duration // the time from Since until now; the value before Flag is called is the flag's default

	// ZeroMeansAll lets a duration that is not positive remove the start, instead of being an error.
	ZeroMeansAll bool

	start, end *bound
	absolute   bool // the start was given as a time
}

// Flag adds the flag for the start of the period, which accepts a time or a duration before now.
func (p *Period) Flag(cmd *cobra.Command, name, usage string) {
	p.start = &bound{flag: name, text: PeriodText(p.Ago), resolve: p.resolve}
	cmd.Flags().Var(p.start, name, usage)
}

// EndFlag adds the flag for the end of the period. Call Flag first.
func (p *Period) EndFlag(cmd *cobra.Command, name string) {
	p.end = &bound{flag: name}
	cmd.Flags().Var(p.end, name, "end the period of --"+p.start.flag+" at this `TIME`, or this long ago (default: now)")
}

// Flags adds --since with the given usage, and --until.
func (p *Period) Flags(cmd *cobra.Command, usage string) {
	p.Flag(cmd, "since", usage)
	p.EndFlag(cmd, "until")
}

func (p *Period) resolve(now time.Time) error {
	switch ago, relative, err := p.start.distance(); {
	case p.start.text == "", err != nil && p.ZeroMeansAll:
	case err != nil:
		return err
	case relative:
		p.Since, p.Ago = now.Add(-ago), ago
	default:
		p.Since, _ = parseTime(p.start.text, now, Past)
		if p.Ago, p.absolute = now.Sub(p.Since), true; p.Ago <= 0 {
			return cli.WithHint(fmt.Errorf("--%s %s is in the future", p.start.flag, p.start.text), "the time is now %s; a time without a zone is local time", now.Format(time.RFC3339))
		}
	}
	if p.end == nil || p.end.text == "" {
		return nil
	}
	switch ago, relative, err := p.end.distance(); {
	case err != nil:
		return err
	case relative:
		p.Until = now.Add(-ago)
	case p.absolute:
		p.Until, _ = parseTime(p.end.text, p.Since.In(now.Location()), Next)
	default:
		p.Until, _ = parseTime(p.end.text, now, Past)
	}
	return p.checkOrder()
}

func (p *Period) checkOrder() error {
	if p.Until.IsZero() || p.Until.After(p.Since) {
		return nil
	}
	return cli.WithHint(fmt.Errorf("--%s (%s) must be later than --%s (%s)", p.end.flag, timeText(p.Until), p.start.flag, timeText(p.Since)),
		"specify an earlier --%s; for example, --%[1]s 7d --%s 1d selects what is between one and seven days old", p.start.flag, p.end.flag)
}

// Default starts the period the given time before its end, unless the period already has a start.
func (p *Period) Default(now time.Time, length time.Duration) {
	if p.Since.IsZero() {
		p.Since = cmp.Or(p.Until, now).Add(-length)
		p.Ago = now.Sub(p.Since)
	}
}

// Timestamps returns the start and the end for an API request. Each is nil if it is not set.
func (p Period) Timestamps() (since, until *timestamppb.Timestamp) {
	if !p.Since.IsZero() {
		since = timestamppb.New(p.Since)
	}
	if !p.Until.IsZero() {
		until = timestamppb.New(p.Until)
	}
	return since, until
}

// Overlaps reports whether any time from first to last is within the period.
func (p Period) Overlaps(first, last time.Time) bool {
	return !last.Before(p.Since) && (p.Until.IsZero() || !first.After(p.Until))
}

// Text describes the period, as in "the last 1h". The function formats the duration.
func (p Period) Text(format func(time.Duration) string) string {
	switch {
	case p.Since.IsZero():
		return "the period until " + timeText(p.Until)
	case !p.Until.IsZero():
		return "the period from " + timeText(p.Since) + " to " + timeText(p.Until)
	case p.absolute:
		return "the period since " + timeText(p.Since)
	}
	return "the last " + format(p.Ago)
}

// Length returns Ago, rounded up to whole seconds if the start was given as a time.
func (p Period) Length() time.Duration {
	if p.absolute {
		return (p.Ago + time.Second - 1).Truncate(time.Second)
	}
	return p.Ago
}

func timeText(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// PeriodText formats a duration in the syntax that flags accept. It returns "" for zero.
func PeriodText(d time.Duration) string {
	switch {
	case d == 0:
		return ""
	case d%Day == 0:
		return strconv.Itoa(int(d/Day)) + "d"
	}
	return spec.FormatDuration(d)
}
