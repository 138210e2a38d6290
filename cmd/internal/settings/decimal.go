package settings

import (
	"errors"
	"math"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/pflag"
)

var (
	errZero     = errors.New("has a leading 0, which some programs read as octal; remove the 0")
	leadingZero = regexp.MustCompile(`^[+-]?0[0-9_]`)
)

// decimal makes an integer flag reject a leading zero, because pflag would parse 010 as 8.
type decimal struct{ pflag.Value }

func (d decimal) Set(text string) error {
	if leadingZero.MatchString(text) {
		return errZero
	}
	return d.Value.Set(whole(text))
}

// The whole function converts a whole number from floating-point notation to integer notation. For example,
// 1e+06 becomes 1000000, and 7.0 becomes 7. Helm and other tools write integers in floating-point notation.
func whole(text string) string {
	const exact = 1 << 53 // larger float64 values are not exact
	n, err := strconv.ParseFloat(text, 64)
	if err != nil || !strings.ContainsAny(text, ".eE") || n != math.Trunc(n) || math.Abs(n) >= exact {
		return text
	}
	return strconv.FormatInt(int64(n), 10)
}
