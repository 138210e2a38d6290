package spec

import (
	"crypto/x509"
	_ "embed" // timezones.txt
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	_ "time/tzdata" // every zone of timezones.txt can be loaded, whatever the host has

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
)

// Ref identifies a workload, service or grant by namespace and name.
type Ref struct{ Namespace, Name string }

// String returns "namespace/name".
func (r Ref) String() string { return r.Namespace + "/" + r.Name }

// Compare orders references by namespace, then by name.
func (r Ref) Compare(o Ref) int {
	if r.Namespace != o.Namespace {
		return strings.Compare(r.Namespace, o.Namespace)
	}
	return strings.Compare(r.Name, o.Name)
}

// ParseRef parses a reference of the form "name" or "namespace/name". A bare name refers to defaultNamespace.
// If defaultNamespace is empty, only the second form is valid.
func ParseRef(s, defaultNamespace string) (Ref, error) {
	namespace, name, qualified := strings.Cut(s, "/")
	if !qualified {
		namespace, name = defaultNamespace, s
	}
	if namespace == "" && !qualified && isLabel(name) {
		return Ref{}, fmt.Errorf("%s must include a namespace, as in namespace/%s", quote(s), name)
	}
	if !isLabel(namespace) || !isLabel(name) {
		return Ref{}, fmt.Errorf("%s must have the form name or namespace/name, where each part is a DNS label", quote(s))
	}
	return Ref{namespace, name}, nil
}

// ParseServicePort parses "service" or "service:port-name". The service part has the syntax that ParseRef
// accepts. The returned port is empty if s does not include a port.
func ParseServicePort(s, defaultNamespace string) (service Ref, port string, err error) {
	name, port, named := strings.Cut(s, ":")
	if named && !isLabel(port) {
		return Ref{}, "", fmt.Errorf("the port name in %s is not a valid DNS label", quote(s))
	}
	service, err = ParseRef(name, defaultNamespace)
	return service, port, err
}

// Request is a parsed request from Test.request or `ztctl can`.
type Request struct {
	Service Ref
	// Port is the port name, or empty if the request omits the port. The port may be omitted if the service
	// has only one port.
	Port string
	// Method and Path are the values that the proxy receives. Path includes the query and is not normalized.
	// A gRPC call is POST /pkg.Service/Method. Both fields are empty for TCP.
	Method, Path string
	TCP          bool
	// GRPC is set if the request was written as a gRPC call.
	GRPC bool
	// Upgrade is "websocket" for a WebSocket upgrade request, and empty otherwise.
	Upgrade string
}

// websocket is the only supported upgrade.
const websocket = "websocket"

// ParseRequest parses a request in one of these forms:
//
//	METHOD service[:port] /path
//	WS service[:port] /path
//	GRPC service[:port] pkg.Service/Method
//	TCP service[:port]
//
// service is a reference that ParseRef accepts. WS is a GET request with a WebSocket upgrade.
func ParseRequest(s, namespace string) (Request, error) {
	words := strings.Split(s, " ")
	form := "METHOD SERVICE /PATH"
	switch words[0] {
	case "TCP":
		form = "TCP SERVICE"
	case "GRPC":
		form = "GRPC SERVICE PACKAGE.SERVICE/METHOD"
	}
	if len(words) != strings.Count(form, " ")+1 {
		return Request{}, fmt.Errorf("request %s must have the form %s, separated by single spaces", quote(s), form)
	}
	service, port, err := ParseServicePort(words[1], namespace)
	if err != nil {
		return Request{}, err
	}
	r := Request{Service: service, Port: port}
	switch words[0] {
	case "TCP":
		r.TCP = true
	case "GRPC":
		if !isGRPCMethod(words[2]) || strings.HasSuffix(words[2], "/*") {
			return Request{}, fmt.Errorf("gRPC method %s must have the form pkg.Service/Method", quote(words[2]))
		}
		r.GRPC, r.Method, r.Path = true, "POST", "/"+words[2]
	default:
		if !isHTTPMethod(words[0]) {
			return Request{}, fmt.Errorf("a request must start with an uppercase HTTP method, WS, GRPC or TCP, not %s", quote(words[0]))
		}
		if !strings.HasPrefix(words[2], "/") {
			return Request{}, fmt.Errorf("path %s must start with \"/\"", quote(words[2]))
		}
		if invalidCharacter(words[2]) >= 0 || strings.ContainsAny(words[2], "\t\n") {
			return Request{}, errors.New("the path contains control characters")
		}
		r.Method, r.Path = words[0], words[2]
		if words[0] == "WS" {
			r.Method, r.Upgrade = "GET", websocket
		}
	}
	return r, nil
}

// isLabel reports whether s is a DNS label (RFC 1123, section 2.1): at most 63 lowercase letters, digits and
// hyphens, with no hyphen at either end.
func isLabel(s string) bool { return names.Label(s) }

// isHTTPMethod reports whether s consists of uppercase letters and hyphens and starts with a letter, like
// every registered method (RFC 9110, section 16.1). Methods are case-sensitive (section 9.1), so "get" is
// invalid.
func isHTTPMethod(s string) bool {
	if s == "" || len(s) > 32 || s[0] < 'A' || s[0] > 'Z' {
		return false
	}
	for i := range len(s) {
		if c := s[i]; c != '-' && (c < 'A' || c > 'Z') {
			return false
		}
	}
	return true
}

// isGRPCMethod reports whether s is pkg.Service/Method or pkg.Service/*.
func isGRPCMethod(s string) bool {
	service, method, ok := strings.Cut(s, "/")
	if !ok || len(s) > 512 || (method != "*" && !isIdentifier(method)) {
		return false
	}
	for part := range strings.SplitSeq(service, ".") {
		if !isIdentifier(part) {
			return false
		}
	}
	return true
}

func isIdentifier(s string) bool {
	for i := range len(s) {
		c := s[i]
		letter := c == '_' || (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z')
		if !letter && (i == 0 || c < '0' || c > '9') {
			return false
		}
	}
	return s != ""
}

// parseID splits a workload's SPIFFE ID (SPIFFE-ID, sections 2.1 to 2.4) into its trust domain and its path.
// The path includes the leading slash.
func parseID(id string) (trustDomain, path string, err error) {
	rest, ok := strings.CutPrefix(id, "spiffe://")
	if !ok || len(id) > names.MaxID {
		return "", "", fmt.Errorf("%s must have the form spiffe://trust-domain/path and be at most %d bytes long", quote(id), names.MaxID)
	}
	trustDomain, path, ok = strings.Cut(rest, "/")
	if !ok || path == "" {
		return "", "", fmt.Errorf("SPIFFE ID %s has no path", quote(id))
	}
	if !names.TrustDomain(trustDomain) {
		return "", "", fmt.Errorf("%s is not a valid trust domain; use lowercase letters, digits, dots, hyphens and underscores", quote(trustDomain))
	}
	for s := range strings.SplitSeq(path, "/") {
		if s == "" || s == "." || s == ".." || strings.IndexFunc(s, func(c rune) bool { return !isIDRune(c) && (c < 'A' || c > 'Z') }) >= 0 {
			return "", "", fmt.Errorf("SPIFFE ID %s has the invalid path segment %s; use letters, digits, dots, hyphens and underscores", quote(id), quote(s))
		}
	}
	return trustDomain, "/" + path, nil
}

func isIDRune(c rune) bool {
	return c >= 'a' && c <= 'z' || c >= '0' && c <= '9' || c == '-' || c == '.' || c == '_'
}

// workloadOf returns the workload whose ID has the path "/ns/NAMESPACE/sa/NAME".
func workloadOf(path string) (ref Ref, ok bool) {
	parts := strings.Split(path, "/")
	if len(parts) != 5 || parts[1] != "ns" || parts[3] != "sa" || !isLabel(parts[2]) || !isLabel(parts[4]) {
		return Ref{}, false
	}
	return Ref{parts[2], parts[4]}, true
}

// Headers that specs can neither match in grant conditions nor set. These include hop-by-hop headers (RFC
// 9110, section 7.6.1) and the headers for message framing, the host, credentials and proxies.
var (
	protocolHeaders = []string{
		"authorization", "connection", "content-length", "expect", "forwarded", "host", "http2-settings", "keep-alive",
		"proxy-authenticate", "proxy-authorization", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade",
		"via", "x-request-id",
	}
	protocolPrefixes = []string{"x-forwarded-", "x-envoy-", "x-ztmesh-"}

	// Standard headers that clients and applications set. Grant conditions can match these headers, but
	// proxies cannot set them.
	applicationHeaders = []string{
		"accept", "accept-charset", "accept-encoding", "accept-language", "accept-ranges", "access-control-request-headers",
		"access-control-request-method", "cache-control", "content-disposition", "content-encoding", "content-language",
		"content-location", "content-range", "content-type", "cookie", "date", "etag", "if-match", "if-modified-since",
		"if-none-match", "if-range", "if-unmodified-since", "max-forwards", "origin", "pragma", "range", "referer",
		"set-cookie", "traceparent", "tracestate", "user-agent", "www-authenticate",
	}
	applicationPrefixes = []string{"grpc-", "sec-"}
)

// headerProblem returns the reason why a spec cannot use the named header, or "" if the header is allowed.
// The Boolean parameter selects the intended use: true for a header that a proxy sets, and false for a header
// that a grant condition matches.
func headerProblem(name string, set bool) string {
	begins := func(prefix string) bool { return strings.HasPrefix(name, prefix) }
	switch {
	case !names.Header(name):
		return "is not a valid header name; use lowercase letters, digits, hyphens and dots"
	case slices.Contains(protocolHeaders, name) || slices.ContainsFunc(protocolPrefixes, begins):
		return "is a header that is reserved for proxies and protocols"
	case set && (slices.Contains(applicationHeaders, name) || slices.ContainsFunc(applicationPrefixes, begins)):
		return "is a header that is reserved for clients and applications"
	}
	return ""
}

// isHeaderValue reports whether s can be sent as a header value without being altered in transit.
func isHeaderValue(s string) bool {
	return s != "" && len(s) <= 4096 && s == strings.TrimSpace(s) && strings.IndexFunc(s, func(c rune) bool { return c < ' ' || c > '~' }) < 0
}

// ParseCIDR parses a CIDR range. It returns an error if the range is not in canonical form.
func ParseCIDR(s string) (netip.Prefix, error) {
	p, err := netip.ParsePrefix(s)
	switch {
	case err != nil || p.Addr().Is4In6():
		return netip.Prefix{}, fmt.Errorf("%s is not a CIDR range such as 10.0.0.0/8 or fd00::/8", quote(s))
	case p.Masked().String() != s:
		return netip.Prefix{}, fmt.Errorf("%s is not in canonical form; use %s", quote(s), p.Masked())
	}
	return p, nil
}

// isExternalHost reports whether s is a lowercase DNS name that does not end in .mesh and cannot be mistaken
// for an IP address.
func isExternalHost(s string) bool {
	if !names.Host(s) || strings.HasSuffix("."+s, HostSuffix) {
		return false
	}
	last := s[strings.LastIndexByte(s, '.')+1:]
	// Reject a name whose last label is a decimal or hexadecimal number, because resolvers treat such a name
	// as an IPv4 address ("ends in a number" in WHATWG URL, section 3.5).
	return strings.Trim(last, "0123456789") != "" && !(strings.HasPrefix(last, "0x") && strings.Trim(last[2:], "0123456789abcdef") == "")
}

// isAlias reports whether s can be the alias of a service.
func isAlias(s string) bool { return isExternalHost(s) && !isLocalName(s) }

// isLocalName reports whether s is localhost or one of its subdomains (RFC 6761, section 6.3).
func isLocalName(s string) bool { return strings.HasSuffix("."+s, ".localhost") }

// parseURL parses an absolute http or https URL. The URL must not contain credentials or a fragment, and its
// host must be a DNS name or IP address in canonical form.
func parseURL(s string) (*url.URL, error) { return parseURLWith(s, isExternalHost) }

// parseURLWith is like parseURL, but uses the given function to decide which host names are valid.
func parseURLWith(s string, isHost func(string) bool) (*url.URL, error) {
	if strings.IndexFunc(s, func(c rune) bool { return c <= ' ' || c > '~' || strings.ContainsRune("\\\"<>^`{|}", c) }) >= 0 {
		return nil, fmt.Errorf("%s contains characters that are not allowed in a URL", quote(s))
	}
	u, err := url.Parse(s)
	switch {
	case err != nil || u.Opaque != "" || u.Host == "":
		return nil, fmt.Errorf("%s is not a valid URL", quote(s))
	case u.Scheme != "https" && u.Scheme != "http" || !strings.HasPrefix(s, u.Scheme+":"):
		return nil, fmt.Errorf("URL %s must start with https:// or http://", quote(s))
	case u.User != nil || strings.Contains(s, "#"):
		return nil, fmt.Errorf("URL %s must not contain credentials or a fragment", quote(s))
	}
	host, _, bracketed := strings.Cut(u.Host, "]")
	if bracketed {
		addr, err := netip.ParseAddr(host[1:])
		if err != nil || addr.Zone() != "" || addr.String() != host[1:] {
			return nil, fmt.Errorf("URL %s contains the IP address %s, which is not in canonical form", quote(s), quote(u.Hostname()))
		}
	} else if addr, err := netip.ParseAddr(u.Hostname()); !isHost(u.Hostname()) && (err != nil || !addr.Is4()) {
		return nil, fmt.Errorf("URL %s has the host %s, which is neither a lowercase DNS name nor an IP address", quote(s), quote(u.Hostname()))
	}
	if strings.HasSuffix(u.Host, ":") {
		return nil, fmt.Errorf("URL %s has no port after \":\"", quote(s))
	}
	if p := u.Port(); p != "" {
		if n, err := strconv.ParseUint(p, 10, 16); err != nil || n == 0 || strconv.FormatUint(n, 10) != p {
			return nil, fmt.Errorf("URL %s has the invalid port %s", quote(s), quote(p))
		}
	}
	return u, nil
}

// caProblem returns an error unless text contains only PEM-encoded CA certificates that proxies can load.
func caProblem(text string) error { return certificatesProblem(text, true) }

// certificatesProblem returns an error unless text contains only PEM-encoded certificates. If ca is true, the
// rules of caProblem apply. Otherwise the certificates only have to be parsable, which is enough for
// certificates that never reach a proxy.
func certificatesProblem(text string, ca bool) error {
	if ca {
		_, err := certcheck.CAs(text)
		return err
	}
	certificates, err := certcheck.DecodePEM(text)
	for i, der := range certificates {
		if _, unparsable := x509.ParseCertificate(der); err == nil && unparsable != nil {
			err = fmt.Errorf("certificate %d cannot be parsed", i+1)
		}
	}
	return err
}

//go:embed timezones.txt
var zoneNames string

// zones is a sorted list of the names in the IANA time zone database (RFC 6557). The list comes from the Go
// release instead of the host, so that every server accepts the same zones.
//
// Envoy receives a zone's name instead of its UTC offsets, so a change to the zone's rules requires no new
// configuration. However, each proxy's host must have the data for the zone. If the data is missing, a
// grant's time windows in that zone never match on that host.
var zones = strings.Fields(zoneNames)

// ZoneKnown reports whether zone is an IANA time zone, which time.LoadLocation can
// load.
func ZoneKnown(zone string) bool {
	_, ok := slices.BinarySearch(zones, zone)
	return ok
}

// Days returns the day names that a time window accepts, in the order of time.Weekday.
func Days() []string { return []string{"sun", "mon", "tue", "wed", "thu", "fri", "sat"} }

// ParseClock parses "HH:MM" as minutes since midnight: "09:30" is 570, "24:00" is 1440.
func ParseClock(s string) (minutes int, err error) {
	digit := func(i int) int { return int(s[i]) - '0' }
	if len(s) == 5 && s[2] == ':' && !slices.ContainsFunc([]int{0, 1, 3, 4}, func(i int) bool { return s[i] < '0' || s[i] > '9' }) {
		hours := 10*digit(0) + digit(1)
		minutes = 60*hours + 10*digit(3) + digit(4)
		if digit(3) < 6 && minutes <= 24*60 {
			return minutes, nil
		}
	}
	return 0, fmt.Errorf("%s is not a time of day (HH:MM) between 00:00 and 24:00", quote(s))
}

// timestamp matches an RFC 3339 timestamp (section 5.6) without fractional seconds. Proxies compare only
// whole seconds.
var timestamp = regexp.MustCompile(`^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(Z|[+-][0-9]{2}:[0-9]{2})$`)

// parseTime parses an RFC 3339 timestamp without fractional seconds and returns it in UTC.
func parseTime(s string) (time.Time, error) {
	t, err := time.Parse(time.RFC3339, s)
	if err != nil || !timestamp.MatchString(s) || t.UTC().Year() < 1 || t.UTC().Year() > 9999 {
		return time.Time{}, fmt.Errorf("%s is not a timestamp such as \"2030-01-31T18:00:00Z\"", quote(s))
	}
	return t.UTC(), nil
}

// Reserved reports whether connecting to addr requires an Exception. An address is reserved if it is local to
// the host or link, belongs to a host service such as cloud metadata, or does not identify a single host. An
// IPv6 address that embeds an IPv4 address is treated as that IPv4 address.
//
// Requiring an Exception prevents server-side request forgery, in which an attacker supplies a host name that
// directs a control plane or its proxies to a reserved address. CVE-2021-32783, CVE-2022-29153 and
// CVE-2026-41413 are examples of this attack.
func Reserved(addr netip.Addr) bool { return egressaddr.Reserved(addr) }

// onlyReserved reports whether a range contains only reserved addresses.
func onlyReserved(p netip.Prefix) bool {
	return len(egressaddr.Subtract([]netip.Prefix{p}, egressaddr.ReservedRanges())) == 0
}

// classE is the range that is reserved for future use, which large Kubernetes clusters use for pods and Services.
var classE = netip.MustParsePrefix("240.0.0.0/4")

// ReservedInCluster is like Reserved, for an address that a Kubernetes cluster has assigned. It permits the
// addresses in 240.0.0.0/4, apart from the broadcast address.
func ReservedInCluster(addr netip.Addr) bool {
	return Reserved(addr) && (!classE.Contains(addr) || addr == netip.AddrFrom4([4]byte{255, 255, 255, 255}))
}
