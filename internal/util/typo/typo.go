// Package typo suggests the correct spelling of a misspelled name.
package typo

import "strings"

// Nearest returns the name that is most similar to s, or "" if none is similar. It
// ignores letter case, hyphens and underscores.
func Nearest(s string, names []string) string {
	if len(s) > 64 {
		return ""
	}
	plain := flatten(s)
	best, least := "", 1+min(2, len(s)/2)
	for _, name := range names {
		if d := distance(plain, flatten(name)); d < least {
			best, least = name, d
		}
	}
	return best
}

// IsSlip reports whether two names differ by at most one edit, in the same sense as Nearest.
func IsSlip(a, b string) bool { return distance(flatten(a), flatten(b)) <= 1 }

func flatten(s string) string {
	return strings.ToLower(strings.ReplaceAll(strings.ReplaceAll(s, "_", ""), "-", ""))
}

// distance returns the optimal string alignment distance between two strings. This is the number of
// insertions, deletions, substitutions and swaps of adjacent bytes that turn one string into the other.
func distance(a, b string) int {
	var before []int
	prev := make([]int, len(b)+1)
	for j := range prev {
		prev[j] = j
	}
	for i := range len(a) {
		row := make([]int, len(b)+1)
		row[0] = i + 1
		for j := range len(b) {
			cost := 1
			if a[i] == b[j] {
				cost = 0
			}
			row[j+1] = min(prev[j]+cost, prev[j+1]+1, row[j]+1)
			if i > 0 && j > 0 && a[i] == b[j-1] && a[i-1] == b[j] {
				row[j+1] = min(row[j+1], before[j-1]+1)
			}
		}
		before, prev = prev, row
	}
	return prev[len(b)]
}
