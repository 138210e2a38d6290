package policy

import (
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// maxListed is the maximum number of list items that a hint shows.
const maxListed = 4

// stringsOf returns the result of calling text on each item.
func stringsOf[T any](list []T, text func(T) string) []string {
	out := make([]string, len(list))
	for i, v := range list {
		out[i] = text(v)
	}
	return out
}

// shortList joins items and truncates long lists, as in "a, b, c, d and 3 more".
func shortList(items []string) string {
	return phrase.List(items, maxListed)
}

func bracketed(values []string) string { return "[" + shortList(values) + "]" }

func joinOr(values []string) string { return strings.Join(values, " or ") }

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }
