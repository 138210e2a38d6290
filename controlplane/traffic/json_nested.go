package traffic

import (
	"slices"
	"strings"
)

// nestedScanner parses a line with one JSON value faster than package json, because it builds no maps and copies few
// strings. It declines invalid JSON and unusual white space, and leaves those lines to package json.
type nestedScanner struct {
	rest    string            // the unread part of the line
	members []member          // the members of the objects that are still open
	names   map[string]string // the cache of plainName
}

// scan returns an *object, a []any, or the result of cutScalar. It returns false if it declines the line.
func (s *nestedScanner) scan(line string) (v any, ok bool) {
	s.rest = line
	v, ok = s.value(0)
	return v, ok && s.rest == ""
}

// skip removes c and the surrounding spaces from the input, and reports whether c was there.
func (s *nestedScanner) skip(c byte) bool {
	rest := skipSpaces(s.rest)
	if rest == "" || rest[0] != c {
		return false
	}
	s.rest = skipSpaces(rest[1:])
	return true
}

func (s *nestedScanner) value(depth int) (v any, ok bool) {
	switch start := s.rest; {
	case depth > maxDepth:
		return nil, false
	case s.skip('['):
		var list []any
		ok = s.items(']', func() bool {
			item, ok := s.value(depth + 1)
			list = append(list, item)
			return ok
		})
		return list, ok
	case s.skip('{'):
		first := len(s.members)
		ok = s.items('}', func() bool { return s.member(depth + 1) })
		v = &object{slices.Clone(s.members[first:]), start[:len(start)-len(s.rest)]}
		s.members = s.members[:first]
		return v, ok
	}
	v, s.rest, ok = cutScalar(s.rest)
	return v, ok
}

// items reads the comma-separated items of a list or an object, and the closing bracket.
func (s *nestedScanner) items(end byte, read func() bool) bool {
	if s.skip(end) {
		return true
	}
	for read() {
		if !s.skip(',') {
			return s.skip(end)
		}
	}
	return false
}

// The member method reads a key and its value, and appends them to s.members.
func (s *nestedScanner) member(depth int) bool {
	key, rest, ok := cutString(s.rest)
	if s.rest = rest; !ok || !s.skip(':') {
		return false
	}
	name, known := s.names[key]
	if !known {
		if s.names == nil || len(s.names) == maxFlatKeys {
			s.names = map[string]string{}
		}
		key = strings.Clone(key)
		if name = plainName(key); len(key) <= maxFlatKeyLength {
			s.names[key] = name
		}
	}
	v, ok := s.value(depth)
	s.members = append(s.members, member{name, v})
	return ok
}
