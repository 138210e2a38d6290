// Package hostpattern matches the hosts of an edge gateway's listeners and routes. A name is either an exact host or one of
// three wildcards:
//
//	*.corp.example   matches one more label
//	**.corp.example  matches one or more labels
//	*                matches every host, including IP addresses
//
// Two names either have no host in common, or one covers the other. The names of a gateway therefore divide all hosts into
// regions: each host belongs to the most specific name that matches it. Wherever a function takes a host, a wildcard can stand
// for the hosts of its region.
//
// No wildcard matches a mesh name, or a text that is not a host name. All names are lowercase, and have no port or final dot.
package hostpattern

import (
	"cmp"
	"iter"
	"regexp"
	"strconv"
	"strings"
)

// Any is the wildcard that matches every host.
const Any = "*"

const (
	maxHost = 253
	label   = `[a-z0-9_-]+`
	ipv6    = `\[[0-9a-f:.]{2,45}\]`
)

// A wildcard matches a host only if MatchableExpr matches it and MeshExpr does not. Like the results of Expr, these regular
// expressions describe the whole host.
const (
	MatchableExpr = `[a-z0-9_.-]{0,252}[a-z0-9_-]|` + ipv6
	MeshExpr      = `(?:.*\.)?mesh`
)

var ipv6Host = regexp.MustCompile(`^` + ipv6 + `$`)

// Is reports whether a name is a wildcard.
func Is(name string) bool { return strings.HasPrefix(name, "*") }

// Suffix returns the part of a wildcard after its stars, such as ".corp.example". It is empty for Any.
func Suffix(wildcard string) string { return strings.TrimLeft(wildcard, "*") }

// IsDeep reports whether a name is a wildcard that matches more than one label.
func IsDeep(name string) bool { return name == Any || strings.HasPrefix(name, "**") }

// Expr returns a regular expression for the hosts of a wildcard. See MatchableExpr.
func Expr(wildcard string) string {
	const labels = label + `(?:\.` + label + `)*`
	switch {
	case wildcard == Any:
		return labels + "|" + ipv6
	case IsDeep(wildcard):
		return labels + regexp.QuoteMeta(Suffix(wildcard))
	}
	return label + regexp.QuoteMeta(Suffix(wildcard))
}

// Covering returns a name, followed by all wildcards that cover it, from the most to the least specific.
func Covering(name string) iter.Seq[string] {
	return func(yield func(string) bool) {
		if !yield(name) || !Is(name) && !isMatchable(name) {
			return
		}
		for next := name; next != Any; {
			if next = wider(next); !yield(next) {
				return
			}
		}
	}
}

func wider(name string) string {
	if Is(name) && !IsDeep(name) {
		return "*" + name
	}
	prefix := "*."
	if rest, deep := strings.CutPrefix(name, "**."); deep {
		name, prefix = rest, "**."
	}
	if _, parent, ok := strings.Cut(name, "."); ok && name[0] != '[' {
		return prefix + parent
	}
	return Any
}

func isMatchable(host string) bool {
	if strings.HasPrefix(host, "[") {
		return ipv6Host.MatchString(host)
	}
	if len(host) > maxHost {
		return false
	}
	last := ""
	for last = range strings.SplitSeq(host, ".") {
		if last == "" || strings.Trim(last, "abcdefghijklmnopqrstuvwxyz0123456789_-") != "" {
			return false
		}
	}
	return last != "mesh"
}

// Covers reports whether the first name matches all hosts of the second.
func Covers(outer, name string) bool {
	if !Is(outer) || !strings.HasSuffix(name, Suffix(outer)) {
		return outer == name
	}
	return Region(name, func(s string) bool { return s == outer }) != ""
}

// Region returns the most specific of the known names that covers a name, or "".
func Region(name string, known func(string) bool) string {
	for outer := range Covering(name) {
		if known(outer) {
			return outer
		}
	}
	return ""
}

// Parent is like Region, but never returns the name itself.
func Parent(name string, known func(string) bool) string {
	return Region(name, func(s string) bool { return s != name && known(s) })
}

// Compare orders wildcards so that each one precedes those that cover it.
func Compare(a, b string) int {
	return cmp.Or(len(Suffix(b))-len(Suffix(a)), len(a)-len(b), strings.Compare(a, b))
}

// Example returns a host in the region of a name.
func Example(name string, known func(string) bool) string {
	if !Is(name) {
		return name
	}
	for n := 1; ; n++ {
		first := "example"
		if n > 1 {
			first += strconv.Itoa(n)
		}
		host := first + cmp.Or(Suffix(name), ".test")
		if IsDeep(name) && known(wider(host)) {
			host = "www." + host
		}
		if name == Any && Parent(host, known) != "" && Parent(host, known) != Any {
			host = first // a single label is below no other wildcard
		}
		if !isMatchable(host) || Region(host, func(s string) bool { return s == name || known(s) }) == name {
			return host
		}
	}
}
