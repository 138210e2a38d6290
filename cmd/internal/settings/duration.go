package settings

import (
	"errors"
	"regexp"
	"strconv"
	"time"

	"github.com/spf13/pflag"
)

var (
	errDuration  = errors.New("is not a duration with a unit, such as 500ms, 30s, 10m, 24h or 7d")
	weeksAndDays = regexp.MustCompile(`[0-9.]+[wd]`)
)

// ParseDuration is like time.ParseDuration, but also accepts the units "d" (24 hours) and "w" (7 days).
func ParseDuration(text string) (time.Duration, error) {
	d, err := time.ParseDuration(inHours(text))
	if err != nil {
		return 0, errDuration
	}
	return d, nil
}

// inHours rewrites the weeks and days in a duration as hours. For example, 1d12h becomes 24h12h.
func inHours(text string) string {
	return weeksAndDays.ReplaceAllStringFunc(text, func(part string) string {
		n, err := strconv.ParseFloat(part[:len(part)-1], 64)
		if err != nil {
			return part
		}
		if part[len(part)-1] == 'w' {
			n *= 7
		}
		return strconv.FormatFloat(n*24, 'f', -1, 64) + "h"
	})
}

// days lets a duration flag accept weeks and days. It rewrites the text instead of parsing it, so that the flag can
// have other values too, such as "never".
type days struct{ pflag.Value }

func (d days) Set(text string) error {
	if d.Value.Set(inHours(text)) != nil {
		return errDuration
	}
	return nil
}
