package traffic

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// object is a JSON object whose keys have been normalized by plainName. A nil object has no members.
type object struct {
	members []member
	source  string // the JSON text; set only by a nestedScanner
}

type member struct {
	name  string
	value any
}

// objectOf converts v to an object. It returns nil if v is not a JSON object.
func objectOf(v any) *object {
	switch v := v.(type) {
	case *object:
		return v
	case map[string]any:
		o := &object{members: make([]member, 0, len(v))}
		for name, value := range v {
			o.members = append(o.members, member{plainName(name), value})
		}
		return o
	}
	return nil
}

// get returns the last value of a key, or nil.
func (o *object) get(name string) any {
	if o == nil {
		return nil
	}
	for i := len(o.members) - 1; i >= 0; i-- {
		if o.members[i].name == name {
			return o.members[i].value
		}
	}
	return nil
}

// plainName normalizes a JSON key to lower case without punctuation, so that start_time, startTime, and
// start-time are equal.
func plainName(name string) string {
	return strings.Map(func(r rune) rune {
		if strings.ContainsRune("_-.:@ ", r) {
			return -1
		}
		return r
	}, strings.ToLower(name))
}

// The in method returns the nested object at the given path of keys.
func (o *object) in(names ...string) *object {
	for _, name := range names {
		o = objectOf(o.get(name))
	}
	return o
}

// has reports whether o contains any of the given keys, regardless of the value.
func (o *object) has(names ...string) bool {
	return o != nil && slices.ContainsFunc(o.members, func(m member) bool { return slices.Contains(names, m.name) })
}

// The text method looks up the given keys in order and returns the first value that is a number or a nonempty
// string.
func (o *object) text(names ...string) string {
	for _, name := range names {
		switch v := o.get(name).(type) {
		case string:
			if v = strings.TrimSpace(v); present(v) != "" {
				return v
			}
		case float64:
			return strconv.FormatFloat(v, 'f', -1, 64)
		}
	}
	return ""
}

// tcpLog is the value of the "log" field in a ztmesh proxy's entry for a TCP connection.
const tcpLog = "ztmesh.access.tcp"

// listNames holds the names of JSON fields that contain lists of log entries. These fields appear in the
// output of "ztctl decisions" and in the messages of Envoy's access log service.
var listNames = []string{"records", "httplogs", "tcplogs", "logentry"}

// lineNames holds the keys under which Docker, journald, and log collectors store the original log line.
var lineNames = []string{"log", "message", "textpayload", "line"}

// The value method reads the log entries in a JSON value. One value may contain any number of entries.
func (r *reader) value(v any, line int) {
	if list, ok := v.([]any); ok {
		for _, item := range list {
			r.value(item, line)
		}
		return
	}
	o := objectOf(v)
	switch {
	case o.has("commonproperties"):
		r.add(line)(serviceEntry(o).entry())
	case o.has("count") && o.has("first", "last") && o.has("reason", "allowed", "service"):
		r.add(line)(recordEntry(v))
	case o.has(fieldNames[fieldMethod]...), o.has("upstreamcluster"), o.text("log") == tcpLog:
		r.add(line)(flatEntry(o).entry())
	case o.text(lineNames...) != "": // checked before the path, because a collector's "path" field is the path of the log file
		r.line(o.text(lineNames...), line)
	case o.has(fieldNames[fieldPath]...):
		r.add(line)(flatEntry(o).entry())
	default:
		r.wrapped(o, line)
	}
}

// wrapped reads the entries that are nested in an object. The object can hold a list of entries, a message of
// Envoy's access log service, or an entry that a log collector has already parsed.
func (r *reader) wrapped(o *object, line int) {
	for _, name := range append([]string{"jsonpayload", "log", "message"}, listNames...) {
		switch inner := o.get(name).(type) {
		case []any, map[string]any, *object:
			r.value(inner, line)
			return
		}
	}
	// Report the object as unreadable, unless it is a known wrapper that can legitimately contain no entries.
	// Messages of Envoy's access log service and exports of decision records can be empty, and Docker wraps
	// even empty log lines in an object.
	if !o.has("identifier", "coverage") && !o.has(lineNames...) {
		r.unreadable(line, errors.New("the JSON object has no request method or path"))
	}
}

// serviceEntry parses an HTTPAccessLogEntry or a TCPAccessLogEntry from Envoy's access log service. It does
// not use protojson, because protojson rejects entries whose metadata contains types that are not linked into
// this program.
func serviceEntry(o *object) logLine {
	common, request, response := o.in("commonproperties"), o.in("request"), o.in("response")
	tags, tls := common.in("customtags"), common.in("tlsproperties") // mesh proxies put the request details in custom tags
	l := logLine{
		time:       cmp.Or(common.text("starttime"), common.in("starttime").text("seconds")),
		method:     cmp.Or(tags.text("method"), methodName(request.text("requestmethod"))),
		path:       cmp.Or(tags.text("path"), request.text("originalpath", "path")),
		authority:  cmp.Or(tags.text("authority"), request.text("authority")),
		upgrade:    tags.text("upgrade"),
		status:     cmp.Or(response.text("responsecode"), response.in("responsecode").text("value")),
		details:    cmp.Or(tags.text("details"), response.text("responsecodedetails"), common.text("connectionterminationdetails")),
		peer:       cmp.Or(socketAddress(common.in("downstreamdirectremoteaddress")), socketAddress(common.in("downstreamremoteaddress"))),
		local:      socketAddress(common.in("downstreamlocaladdress")),
		cluster:    common.text("upstreamcluster"),
		serverName: tls.text("tlssnihostname"),
		upstream:   socketAddress(common.in("upstreamremoteaddress")),
		reason:     common.in("metadata", "filtermetadata", "envoyfiltershttprbac").text("ztenforcedeffectivepolicyid"),
		sampled:    tags.has("details") && request == nil,
	}
	if status, grpcStatus, ok := strings.Cut(tags.text("status"), " "); ok && l.details == reason.DetailsUpstream {
		l.status, l.grpcStatus = status, grpcStatus
	}
	if l.reason == reason.NoGrant {
		l.status = "403"
	}
	names, _ := tls.in("peercertificateproperties").get("subjectaltname").([]any)
	for _, name := range names {
		l.caller = cmp.Or(l.caller, spiffeID(objectOf(name).text("uri")))
	}
	return l
}

// methodName returns the name of an Envoy RequestMethod, which JSON encodes as either a name or a number.
func methodName(s string) string {
	if n, err := strconv.ParseInt(s, 10, 32); err == nil {
		s = corev3.RequestMethod_name[int32(n)]
	}
	if s == corev3.RequestMethod_METHOD_UNSPECIFIED.String() {
		return ""
	}
	return s
}

func socketAddress(address *object) string {
	socket := address.in("socketaddress")
	ip := addressOf(socket.text("address"))
	if !ip.IsValid() {
		return ""
	}
	port, _ := strconv.ParseUint(socket.text("portvalue"), 10, 16) // 0 if the address has no port
	return netip.AddrPortFrom(ip, uint16(port)).String()
}

// recordEntry parses the JSON form of a DecisionRecord.
func recordEntry(v any) (Entry, error) {
	var d ztv1.DecisionRecord
	options := protojson.UnmarshalOptions{DiscardUnknown: true}
	if o, scanned := v.(*object); scanned {
		if options.Unmarshal([]byte(o.source), &d) == nil {
			return exportedEntry(&d)
		}
		var decoded any                                // unlike protojson, package json accepts repeated keys and invalid UTF-8
		_ = json.Unmarshal([]byte(o.source), &decoded) // the scanner has validated the text
		v = decoded
	}
	raw, err := json.Marshal(v)
	if err == nil {
		err = options.Unmarshal(raw, &d)
	}
	if err != nil {
		return Entry{}, fmt.Errorf("not a decision record: %w", err)
	}
	return exportedEntry(&d)
}

func exportedEntry(d *ztv1.DecisionRecord) (Entry, error) {
	if d.Person != nil {
		return Entry{}, errors.New("a record of a person does not describe its requests; export the decision records instead, without --people or --user")
	}
	return FromRecord(d), nil
}
