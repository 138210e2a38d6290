package traffic

import (
	"cmp"
	"errors"
	"strconv"
	"strings"
)

var (
	errNoEntry    = errors.New("not an access log entry")
	errTextFormat = errors.New("the line is truncated or is not in the default format of Envoy or Istio")
)

// parseText parses a line in Envoy's default access log format:
//
//	[time] "method path protocol" status flags received sent duration upstream-time "xff" "agent" "id" "authority" "upstream"
//
// Istio's default format adds three fields after the flags: the response code details, the termination
// details, and a quoted failure reason. Istio's format ends with the cluster, three addresses, the server
// name, and the route. In either format, a single SPIFFE ID at the end of the line identifies the caller.
//
// Envoy does not escape quotes, and callers control the path and the user agent. Therefore, the fields before
// the path are parsed from the left, and the fields after the user agent are parsed from the right.
func parseText(line string) (logLine, error) {
	var l logLine
	var rest string
	l.time, rest, _ = strings.Cut(line[1:], `] "`)
	words := strings.SplitN(rest, " ", 7)
	if len(words) < 7 || !strings.HasSuffix(words[2], `"`) || !isNumber(words[3]) {
		return l, errTextFormat
	}
	l.method, l.path, l.status, l.flags = present(words[0]), present(words[1]), words[3], words[4]
	l.protocol = strings.TrimSuffix(words[2], `"`)
	rest, l.caller = cutCaller(words[6])
	first, last := strings.Index(rest, `"`), strings.LastIndex(rest, `"`)
	if first == last {
		return l, errTextFormat
	}
	quoted := strings.Split(rest[first+1:last], `" "`)
	if len(quoted) < 5 {
		return l, errTextFormat
	}
	l.authority, l.upstream = present(quoted[len(quoted)-2]), present(quoted[len(quoted)-1])
	if !isNumber(words[5]) {
		l.details = cmp.Or(present(words[5]), present(strings.Fields(rest)[0]))
	}
	if istio := strings.Fields(rest[last+1:]); len(istio) >= 4 {
		l.cluster, l.local, l.peer = present(istio[0]), istio[2], istio[3]
		if len(istio) >= 5 {
			l.serverName = present(istio[4])
		}
	}
	return l, nil
}

// cutCaller removes a SPIFFE ID, with or without quotes, from the end of a line.
func cutCaller(line string) (rest, caller string) {
	i := strings.LastIndexByte(line, ' ')
	caller = spiffeID(strings.Trim(line[i+1:], `"`))
	if i < 0 || caller == "" {
		return line, ""
	}
	if rest, another := cutCaller(line[:i]); another != "" {
		return rest, "" // with two IDs, the caller is ambiguous
	}
	return line[:i], caller
}

func isNumber(s string) bool {
	_, err := strconv.ParseUint(s, 10, 64)
	return err == nil
}
