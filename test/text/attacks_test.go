package text

import (
	"slices"
	"sort"
	"strings"
)

// fragments lists hostile texts by the language that might interpret them.
var fragments = map[string][]string{
	"formats": {
		"%", "%%", "%25", "%UNKNOWN%", "%ENVIRONMENT(PATH)%", "%PER_REQUEST_STATE(a)%", `%DYNAMIC_METADATA(["\u0025ENVIRONMENT(PATH)\u0025"])%`,
		`%UPSTREAM_METADATA(["\u0025UNKNOWN\u0025"])%`, "${HOME}", "{{a}}",
	},
	"quotes":      {`"`, `'`, `\`, `\'`, `\"`, "]]", "]=]", "--[[", `\u0025`, `\\`, "`", "--"},
	"expressions": {"(", "[", "+", "?", "|", "^", "$", `\1`, `\Q`, "{1000}", "(?P<", "*", "(", ".", ":", "/", "=", ",", ";", "@", "#", "&", "!", "~", "_", "A"},
	"controls":    {"\r\n", "\n", "\r", "\x00", "\t", "\x7f", "\x1b", "\u0085", "\u2028", "é", "\U0001F600", " a"},
}

// An attack changes one string. The function tries a value, or a list of entries, and keeps it if it is valid.
type attack func(s slot, try func(values ...string) bool)

// with inserts text into a value of the fixture.
func with(value, text string) string {
	if before, after, ok := strings.Cut(value, marker); ok && !strings.HasPrefix(value, "-----BEGIN") {
		return before + marker + text + after
	}
	return value + text
}

// attacks returns the attacks by name. Each one changes all strings of the fixture at once.
func attacks() map[string]attack {
	out := map[string]attack{
		"reserved names": replace("host", ":authority", ":path", "content-length", "*", ""),
		"other names":    replace(":status", "Host", "te", "transfer-encoding", "cookie", "/", "a"),
		"duplicates": func(s slot, try func(...string) bool) {
			_ = s.room >= 2 && (try(s.value, s.value, strings.ToUpper(s.value)) || try(s.value, strings.ToUpper(s.value)) || try(s.value, s.value+".") || try(s.value, s.value))
		},
		"most entries": mostEntries,
	}
	for name, list := range fragments {
		out[name] = insert(list)
	}
	// Each list has the units that grow the most in some encoding, and then those that more fields accept.
	out["longest formats"], out["longest quotes"] = longest("%DYNAMIC_METADATA(", "%25", "-a", "A"), longest("\U0001F600", `\`, "$", ".a", "a")
	out["most wildcards"] = longest("/*")
	out["longest words"] = longest("/"+strings.Repeat("k", 130), "k")
	return out
}

// insert returns an attack that adds every fragment that keeps the value valid.
func insert(fragments []string) attack {
	return func(s slot, try func(...string) bool) {
		if try(with(s.value, strings.Join(fragments, ""))) {
			return
		}
		text := ""
		for _, f := range fragments {
			if try(with(s.value, text+f)) {
				text += f
			}
		}
	}
}

// replace returns an attack that uses the first valid value.
func replace(values ...string) attack {
	return func(_ slot, try func(...string) bool) {
		_ = slices.ContainsFunc(values, func(v string) bool { return try(v) })
	}
}

// maxLength exceeds the length of a header value that Envoy accepts in its configuration.
const maxLength = 17_000

// longest returns an attack that repeats the first valid unit as often as possible.
func longest(units ...string) attack {
	return func(s slot, try func(...string) bool) {
		for _, unit := range units {
			valid := func(n int) bool { return try(with(s.value, strings.Repeat(unit, n))) }
			if !valid(1) {
				continue
			}
			for _, size := range []int{300, 5000, maxLength} { // most limits are low, and long values are slow
				if limit := size / len(unit); !valid(limit) {
					sort.Search(limit, func(n int) bool { return !valid(n + 1) }) // the last valid value is the longest
					break
				}
			}
			return
		}
	}
}

// mostEntries fills a list or a map. Where it can, it makes the entries too long for one regular expression.
func mostEntries(s slot, try func(...string) bool) {
	if s.room == 0 {
		return
	}
	size := 70_000 / (s.room + 1)
	if strings.HasPrefix(s.field, "grant.") { // a policy grows with the product of several lists, and would take a gigabyte
		s.room = min(s.room, 7)
	}
	for _, padding := range []string{strings.Repeat("k", size), strings.Repeat("k", 50), "k", "K"} {
		if !try(s.value, with(s.value, padding)) {
			continue
		}
		values := []string{s.value}
		for i := range s.room {
			base := padding[0] - 'k' + 'a'
			values = append(values, with(s.value, padding+string([]byte{base + byte(i%26), base + byte(i/26%26), base + byte(i/26/26)})))
		}
		for len(values) > 2 && !try(values...) {
			values = values[:len(values)/2]
		}
		return
	}
}
