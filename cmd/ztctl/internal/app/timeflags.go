package app

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Day is the length of the unit "d" in a period.
const Day = 24 * time.Hour

// A period is a flag value that holds a positive duration. Unlike time.Duration, it also accepts weeks and
// days. Weeks and days must precede smaller units, as in 7d or 1d12h.
type period time.Duration

// PeriodFlag adds a flag that accepts a period, such as 7d. The variable's current value is the flag's
// default, and zero means that there is no default.
func PeriodFlag(cmd *cobra.Command, d *time.Duration, name, usage string) {
	cmd.Flags().Var((*period)(d), name, usage)
}

var weeksAndDays = regexp.MustCompile(`^(?:(\d{1,3})w)?(?:(\d{1,4}(?:\.\d+)?)d)?(.*)$`)

func (p *period) Set(text string) error {
	invalid := errors.New("must be a positive duration such as 7d, 36h or 90m")
	parts := weeksAndDays.FindStringSubmatch(text)
	if parts == nil {
		return invalid
	}
	weeks, _ := strconv.ParseFloat(parts[1], 64) // 0 if the text has no weeks
	days, _ := strconv.ParseFloat(parts[2], 64)
	var rest time.Duration
	if parts[3] != "" {
		var err error
		if rest, err = time.ParseDuration(parts[3]); err != nil || rest < 0 {
			return invalid
		}
	}
	d := time.Duration((7*weeks+days)*float64(Day)) + rest
	if d <= 0 {
		return invalid
	}
	*p = period(d)
	return nil
}

func (p *period) String() string {
	switch d := time.Duration(*p); {
	case d == 0:
		return ""
	case d%Day == 0:
		return strconv.Itoa(int(d/Day)) + "d"
	default:
		return spec.FormatDuration(d)
	}
}

func (*period) Type() string { return "period" }

// PeriodText formats a duration in the syntax that period flags accept.
func PeriodText(d time.Duration) string { return (*period)(&d).String() }

// AtFlag adds the --at flag, which sets the time at which requests are evaluated.
func AtFlag(cmd *cobra.Command, at *string) {
	cmd.Flags().StringVar(at, "at", "", "evaluate requests at this `TIME`, such as 2026-08-01T18:00:00Z (default: now)")
}

// ParseAt parses the value of --at. It returns the current time if the value is empty.
func (a *App) ParseAt(at string) (time.Time, error) {
	if at == "" {
		return a.Now(), nil
	}
	return ParseTime("--at", at)
}

// ParseTime parses a flag value as an RFC 3339 timestamp.
func ParseTime(flag, text string) (time.Time, error) {
	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return t, cli.WithHint(fmt.Errorf("%s %q is not a valid time", flag, text), "use a timestamp such as 2026-08-01T18:00:00Z or 2026-08-01T20:00:00+02:00")
	}
	return t, nil
}
