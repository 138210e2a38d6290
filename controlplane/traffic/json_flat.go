package traffic

import (
	"encoding/json"
	"strconv"
	"strings"
)

// The fields of a log entry that has one JSON key per field, as written by Envoy's json_format.
const (
	fieldTime = iota
	fieldMethod
	fieldPath
	fieldAuthority
	fieldProtocol
	fieldUpgrade
	fieldStatus
	fieldGRPCStatus
	fieldFlags
	fieldDetails
	fieldCaller
	fieldPeer
	fieldLocal
	fieldCluster
	fieldServerName
	fieldUpstream
	fieldLog
	fieldListener
	fieldMatched
	fieldCount
)

// fieldNames holds the keys that logs commonly use for each field, in order of preference.
var fieldNames = [fieldCount][]string{
	fieldTime:       {"starttime", "time", "timestamp", "ts"},
	fieldMethod:     {"method", "requestmethod", "httpmethod", "reqmethod", "httprequestmethod"},
	fieldPath:       {"path", "xenvoyoriginpath", "xenvoyoriginalpath", "requestpath", "httppath", "reqpath", "urlpath", "uri", "requesturi"},
	fieldAuthority:  {"authority", "requestauthority", "httphost", "requesthost", "host"},
	fieldProtocol:   {"protocol"},
	fieldUpgrade:    {"upgrade"},
	fieldStatus:     {"responsecode", "status", "statuscode", "httpstatus"},
	fieldGRPCStatus: {"grpcstatus", "grpcstatusnumber", "grpccode"},
	fieldFlags:      {"responseflags", "flags"},
	fieldDetails:    {"responsecodedetails", "details", "connectionterminationdetails", "ended"},
	fieldCaller:     {"downstreampeerurisan", "peerurisan", "caller", "sourceprincipal", "principal", "spiffeid"},
	fieldPeer:       {"downstreamdirectremoteaddress", "peer", "downstreamremoteaddress", "remoteaddress", "clientip"},
	fieldLocal:      {"downstreamlocaladdress"},
	fieldCluster:    {"upstreamcluster", "upstream"},
	fieldServerName: {"requestedservername", "sni"},
	fieldUpstream:   {"upstreamhost", "upstreamremoteaddress"},
	fieldLog:        {"log"},
	fieldListener:   {"listener"},
	fieldMatched:    {"matched"},
}

// flatFields holds the text of each field.
type flatFields [fieldCount]string

// flatEntry parses an object that has one key per field.
func flatEntry(o *object) logLine {
	var f flatFields
	for i, names := range fieldNames {
		f[i] = o.text(names...)
	}
	return f.line()
}

func (f *flatFields) line() logLine {
	l := logLine{
		time: f[fieldTime], method: f[fieldMethod], path: f[fieldPath], authority: f[fieldAuthority],
		protocol: f[fieldProtocol], upgrade: f[fieldUpgrade], status: f[fieldStatus], grpcStatus: f[fieldGRPCStatus],
		flags: f[fieldFlags], details: f[fieldDetails], caller: f[fieldCaller], peer: f[fieldPeer], local: f[fieldLocal],
		cluster: f[fieldCluster], serverName: f[fieldServerName], upstream: f[fieldUpstream],
	}
	if strings.HasPrefix(f[fieldLog], "ztmesh.access.") {
		l.listener, l.reason = f[fieldListener], f[fieldMatched]
	}
	return l
}

// flatScanner parses the most common kind of line, a single flat entry, in one pass. It declines everything else,
// including nested values, repeated fields and invalid JSON, and leaves those lines to the slower parsers.
type flatScanner struct {
	keys []flatKey // the keys of the previous line, which the next line usually repeats in the same order
}

// flatKey describes the meaning of a JSON key.
type flatKey struct {
	written string // the key with its quotes and the colon
	field   int    // -1 if the key names no field
	rank    uint8  // the position in fieldNames[field]
	isEntry bool   // the key marks the object as a flat entry
	isOther bool   // the key may mark the object as another kind of entry
}

// These limits bound the memory of a flatScanner.
const (
	maxFlatKeys      = 256
	maxFlatKeyLength = 256
)

// scan parses a line. It returns false if it declines the line.
func (s *flatScanner) scan(line string, f *flatFields) bool {
	if !strings.HasPrefix(line, `{"`) {
		return false
	}
	var seen [fieldCount]uint16 // per field, the set of ranks that the line has a key for
	var chosen [fieldCount]uint8
	isEntry := false
	for n := 0; ; n++ {
		line = skipSpaces(line[1:])
		k := s.key(n, line)
		if k == nil || k.isOther {
			return false
		}
		text, rest, ok := cutScalar(skipSpaces(line[len(k.written):]))
		if !ok {
			return false
		}
		if i := k.field; i >= 0 {
			if seen[i]&(1<<k.rank) != 0 {
				return false
			}
			seen[i] |= 1 << k.rank
			if text = present(strings.TrimSpace(text)); text != "" && (f[i] == "" || k.rank < chosen[i]) {
				f[i], chosen[i] = text, k.rank
			}
		}
		isEntry = isEntry || k.isEntry
		if line = skipSpaces(rest); line == "" || line[0] != ',' {
			return line == "}" && (isEntry || f[fieldLog] == tcpLog)
		}
	}
}

// key returns the key at the start of text, which is key number n of its line, or nil if there is no usable key.
func (s *flatScanner) key(n int, text string) *flatKey {
	if n < len(s.keys) && strings.HasPrefix(text, s.keys[n].written) {
		return &s.keys[n]
	}
	name, rest, ok := cutString(text)
	rest, hasColon := strings.CutPrefix(skipSpaces(rest), ":")
	length := len(text) - len(rest)
	if !ok || !hasColon || n >= maxFlatKeys || length > maxFlatKeyLength {
		return nil
	}
	name = plainName(name)
	k := flatKey{written: strings.Clone(text[:length]), field: -1, isOther: name == "commonproperties" || name == "count"}
	for field, names := range fieldNames {
		for rank, known := range names {
			if name == known {
				k.field, k.rank, k.isEntry = field, uint8(rank), field == fieldMethod || name == "upstreamcluster"
			}
		}
	}
	if n == len(s.keys) {
		s.keys = append(s.keys, flatKey{})
	}
	s.keys[n] = k
	return &s.keys[n]
}

func skipSpaces(s string) string {
	for s != "" && s[0] == ' ' {
		s = s[1:]
	}
	return s
}

// cutScalar removes a JSON value other than an object or a list from the start of s. It returns the text of a string or
// a number, and "" for the other values.
func cutScalar(s string) (text, rest string, ok bool) {
	if s == "" || s[0] == '"' || s[0] == '{' || s[0] == '[' {
		return cutString(s)
	}
	end, digits := 0, true
	for ; end < len(s) && s[end] != ',' && s[end] != '}' && s[end] != ']' && s[end] != ' '; end++ {
		digits = digits && s[end]-'0' <= 9
	}
	const exactDigits = 15 // longer numbers may be rounded
	switch text, rest = s[:end], s[end:]; {
	case digits && end > 0 && end <= exactDigits && (end == 1 || s[0] != '0'):
		return text, rest, true
	case text == "null" || text == "true" || text == "false":
		return "", rest, true
	}
	n, err := strconv.ParseFloat(text, 64)
	return strconv.FormatFloat(n, 'f', -1, 64), rest, err == nil && json.Valid([]byte(text))
}

// cutString removes a JSON string from the start of s, and returns its value.
func cutString(s string) (text, rest string, ok bool) {
	if s == "" || s[0] != '"' {
		return "", "", false
	}
	if end := strings.IndexByte(s[1:], '"') + 1; end > 0 && isLiteral(s[1:end]) {
		return s[1:end], s[end+1:], true
	}
	if text, rest, ok = cutEscaped(s); ok {
		return text, rest, true
	}
	for i := 1; i < len(s); i++ {
		switch s[i] {
		case '\\':
			i++
		case '"':
			var decoded string
			err := json.Unmarshal([]byte(s[:i+1]), &decoded)
			return decoded, s[i+1:], err == nil
		}
	}
	return "", "", false
}

// cutEscaped is like cutString, but accepts only ASCII text with the escapes that are common in a quoted log line.
func cutEscaped(s string) (text, rest string, ok bool) {
	out := make([]byte, 0, 1024)
	for i := 1; i < len(s); i++ {
		switch c := s[i]; {
		case c == '"':
			return string(out), s[i+1:], true
		case c < ' ' || c >= 0x80:
			return "", "", false
		case c != '\\':
			out = append(out, c)
		case strings.HasPrefix(s[i:], `\"`), strings.HasPrefix(s[i:], `\\`), strings.HasPrefix(s[i:], `\/`):
			out, i = append(out, s[i+1]), i+1
		case strings.HasPrefix(s[i:], `\n`):
			out, i = append(out, '\n'), i+1
		case strings.HasPrefix(s[i:], `\u0026`): // Docker escapes the separators of query parameters
			out, i = append(out, '&'), i+5
		default:
			return "", "", false
		}
	}
	return "", "", false
}

// isLiteral reports whether s is ASCII text without control characters and backslashes.
func isLiteral(s string) bool {
	const ones, highBits = 0x0101010101010101, 0x8080808080808080
	for ; len(s) >= 8; s = s[8:] {
		w := uint64(s[0]) | uint64(s[1])<<8 | uint64(s[2])<<16 | uint64(s[3])<<24 | uint64(s[4])<<32 | uint64(s[5])<<40 | uint64(s[6])<<48 | uint64(s[7])<<56
		// The subtractions set the high bit of a byte that is below a space or equal to a backslash.
		if (w|(w-ones*' ')|((w^ones*'\\')-ones))&highBits != 0 {
			return false
		}
	}
	for i := range len(s) {
		if c := s[i]; c < ' ' || c >= 0x80 || c == '\\' {
			return false
		}
	}
	return true
}
