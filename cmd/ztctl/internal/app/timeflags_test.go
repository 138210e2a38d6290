package app

import (
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
)

// morning is 2026-08-02T07:00:00Z in a zone that is two hours ahead of UTC.
var morning = time.Date(2026, 8, 2, 9, 0, 0, 0, time.FixedZone("", 2*60*60))

func parsePeriods(cmd *cobra.Command, args string) error {
	if err := cmd.ParseFlags(strings.Split(args, ",")); err != nil {
		return err
	}
	return (&App{Now: func() time.Time { return morning }}).resolvePeriods(cmd)
}

func TestPeriod(t *testing.T) {
	for args, want := range map[string]string{
		"":                                        "the last 1h",
		"--since=1w2d":                            "the last 9d",
		"--since=2026-08-01T18:00:00.5+01:00":     "the period since 2026-08-01T17:00:00Z",
		"--since=2026-08-01":                      "the period since 2026-07-31T22:00:00Z",
		"--since=2026-08-01 18:00":                "the period since 2026-08-01T16:00:00Z",
		"--since=2026-08-01t18:00:30":             "the period since 2026-08-01T16:00:30Z",
		"--since=2026-08-01 18:00 UTC":            "the period since 2026-08-01T18:00:00Z",
		"--since=2026-08-01 18:00:00 -0500":       "the period since 2026-08-01T23:00:00Z",
		"--since=8:30":                            "the period since 2026-08-02T06:30:00Z",
		"--since=08:30Z":                          "the period since 2026-08-01T08:30:00Z",
		"--since=22:00,--until=06:00":             "the period from 2026-08-01T20:00:00Z to 2026-08-02T04:00:00Z",
		"--since=08:00,--until=10:00":             "the period from 2026-08-02T06:00:00Z to 2026-08-02T08:00:00Z",
		"--since=2026-07-01 22:00,--until=23:00":  "the period from 2026-07-01T20:00:00Z to 2026-07-01T21:00:00Z",
		"--since=7d,--until=1d":                   "the period from 2026-07-26T07:00:00Z to 2026-08-01T07:00:00Z",
		"--since=2d,--until=23:00":                "the period from 2026-07-31T07:00:00Z to 2026-08-01T21:00:00Z",
		"--until=1d":                              "--until (2026-08-01T07:00:00Z) must be later than --since (2026-08-02T06:00:00Z)",
		"--since=2026-08-03":                      "--since 2026-08-03 is in the future",
		"--since=0":                               "--since must be positive",
		"--since=7":                               "must be a positive duration such as 7d",
		"--since=25:00":                           "or a time such as 14:30",
		"--since=2026-02-30":                      "or a time such as 14:30",
		"--since=2026-08-01,--until=2026-08-01":   "must be later than --since",
		"--since=2026-08-01,--until=2026-08-02 x": "or a time such as 14:30",
	} {
		cmd, p := &cobra.Command{}, Period{Ago: time.Hour}
		p.Flags(cmd, "")
		err := parsePeriods(cmd, args)
		if got := p.Text(PeriodText); err == nil && got != want || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %q and error %v, want %q", args, got, err, want)
		}
	}
}

func TestPeriodFlag(t *testing.T) {
	for args, want := range map[string]time.Duration{
		"": time.Hour, "--for=2d": 2 * Day, "--for=18:00": 9 * time.Hour, "--for=08:00": 23 * time.Hour, "--for=2026-08-04": 39 * time.Hour,
		"--for=2026-08-01": 0, "--for=-1d": 0, // errors
	} {
		cmd, got := &cobra.Command{}, time.Hour
		PeriodFlag(cmd, &got, "for", "")
		if err := parsePeriods(cmd, args); (err != nil) != (want == 0) || err == nil && got != want {
			t.Errorf("%s: got %s and error %v, want %s", args, got, err, want)
		}
	}
}
