package spec

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const portRangesPath = externalPath + ".portRanges"

// ExternalPortRanges returns the ports in the valid entries of an external service's portRanges.
func ExternalPortRanges(e *ztv1.External) names.PortSet {
	var ranges []names.PortRange
	for _, text := range e.GetPortRanges() {
		if r, ok := names.ParsePortRange(text); ok {
			ranges = append(ranges, r)
		}
	}
	return names.NewPortSet(nil, ranges...)
}

// commonPorts returns the ports that two external services share.
func commonPorts(a, b *ztv1.External) names.PortSet {
	return names.NewPortSet(ExternalPorts(a), ExternalPortRanges(a)...).Intersect(names.NewPortSet(ExternalPorts(b), ExternalPortRanges(b)...))
}

// overlapHint returns the hint for two documents that use the same host, or "" unless one of them has port ranges.
func overlapHint(a, b *Document) string {
	x, y := a.GetService().GetExternal(), b.GetService().GetExternal()
	if x == nil || y == nil || len(x.GetPortRanges())+len(y.GetPortRanges()) == 0 {
		return ""
	}
	return "Both services have these ports: " + shortList(commonPorts(x, y).Strings()) + ". Remove them from one service, or split its range around them."
}

func (r *documentChecker) checkPortRanges(e *ztv1.External) {
	if len(e.GetPortRanges()) == 0 {
		return
	}
	for i, text := range e.GetPortRanges() {
		if _, ok := names.ParsePortRange(text); !ok {
			r.report(codePortRange, itemPath(portRangesPath, i), portRangeHint(text), "%s is not a valid port range", quote(text))
		}
	}
	if protocol := ExternalProtocol(e); protocol != "tcp" {
		r.report(codePortRange, externalPath+".protocol", "Remove the protocol field, or list each port in ports.",
			"only a TCP service can have portRanges, but the protocol is %s", quote(protocol))
	}
	if e.GetTls().GetClientCertificate() != "" {
		r.report(codePortRange, clientCertificatePath, "List each port in ports.",
			"a service with portRanges cannot have a client certificate, because a Credential is bound to single ports")
	}
}

// twoNumbers matches the usual spellings of a range, such as "50000:50100" and "50000 .. 50100".
var twoNumbers = regexp.MustCompile(`^ *(\d{1,5}) *(?:[-–:]|\.\.+|to) *(\d{1,5}) *$`)

// meantRange returns the valid range that a text seems to describe.
func meantRange(text string) (names.PortRange, bool) {
	m := twoNumbers.FindStringSubmatch(text)
	if m == nil {
		return names.PortRange{}, false
	}
	a, _ := strconv.Atoi(m[1]) // the pattern matches only short numbers
	b, _ := strconv.Atoi(m[2])
	return names.ParsePortRange(fmt.Sprint(min(a, b), "-", max(a, b)))
}

// portRangeHint returns the hint for an invalid entry of portRanges.
func portRangeHint(text string) string {
	if r, ok := meantRange(text); ok {
		return fmt.Sprintf("Write %q.", r)
	}
	return "Write two different ports from 1 to 65535 with a hyphen between them, as in \"50000-50100\". List a single port in port or ports."
}

// misplacedPortHint returns the hint for a range in an external service's port or ports, and for a number in its
// portRanges. It returns "" for any other value of the wrong type.
func misplacedPortHint(path, value string) string {
	field, _, isItem := strings.Cut(path, "[")
	switch r, isRange := meantRange(value); {
	case field == portRangesPath && isItem:
		return portRangeHint(value)
	case isRange && (field == externalPath+".port" || field == externalPath+".ports"):
		return fmt.Sprintf("Keep only single ports in %s, and put the range in a field next to it: \"portRanges: [%s]\".", lastName(field), r)
	}
	return ""
}
