// Package phrase formats counts, lists, and shortened strings for messages.
package phrase

import (
	"fmt"
	"strings"
)

// Count returns n followed by the singular or plural noun, such as "1 proxy" or "2 proxies".
func Count(n int, singular, plural string) string {
	if n == 1 {
		return "1 " + singular
	}
	return fmt.Sprintf("%d %s", n, plural)
}

// List joins items with commas. If there are more items than the limit, it replaces the extra items with
// their count, as in "a, b and 3 more".
func List(items []string, limit int) string {
	if len(items) <= limit {
		return strings.Join(items, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(items[:limit], ", "), len(items)-limit)
}

// Truncate shortens s if it is longer than the given limit, in bytes. It cuts s at the limit, drops any
// invalid or partial characters, and appends the ellipsis.
func Truncate(s string, limit int, ellipsis string) string {
	if len(s) <= limit {
		return s
	}
	return strings.ToValidUTF8(s[:limit], "") + ellipsis
}
