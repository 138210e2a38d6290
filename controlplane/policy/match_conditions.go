package policy

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Conditions restrict a grant. A request must meet every condition that is set. The zero value has no
// conditions. Lists are sorted, contain no duplicates, and are nil when empty.
//
// To add a condition, add a field here and update the newConditions function and the Conditions.unmet and
// Conditions.texts methods. If proxies can evaluate the condition for TCP connections or external services,
// also allow it in fitTCP or fitExternal. TestEveryCondition in package compile reports any other missing
// steps.
type Conditions struct {
	Users   *Users         // nil matches requests with or without a user
	Headers []HeaderValues // sorted by name
	Windows []Window       // the request must start within one of these windows; nil means any time
	Until   time.Time      // exclusive, in UTC; zero means no expiration
	Sources []netip.Prefix // Request.Source must be in one of these ranges; nil means any address
	CEL     *spec.Expr     // must evaluate to true without an error; nil means no expression
	CELText string         // source text of CEL

	Preflight bool // the request must be a CORS preflight; set by a Segment's allowPreflight instead of a grant
}

// HeaderValues lists the accepted values of a header. A request must have one of them.
type HeaderValues struct {
	Name   string
	Values []string
}

// newConditions parses the conditions of a grant. ok is false if spec.Check would reject any of them. Such a
// grant must allow nothing, because dropping the invalid condition would widen the grant.
func newConditions(from *ztv1.Caller, when *ztv1.When, until *timestamppb.Timestamp) (c Conditions, ok bool) {
	ok = true
	if u := from.GetUsers(); u != nil {
		c.Users, ok = newUsers(u)
	}
	if c.Headers = headerValues(when.GetHeaders()); slices.ContainsFunc(c.Headers, HeaderValues.invalid) {
		ok = false
	}
	for _, w := range when.GetWindows() {
		window, valid := newWindow(w)
		c.Windows, ok = append(c.Windows, window), ok && valid
	}
	slices.SortFunc(c.Windows, Window.compare)
	c.Windows = slices.CompactFunc(c.Windows, equal)
	for _, s := range when.GetSourceCidrs() {
		p, err := spec.ParseCIDR(s)
		c.Sources, ok = append(c.Sources, p), ok && err == nil
	}
	slices.SortFunc(c.Sources, comparePrefix)
	c.Sources = slices.Compact(c.Sources)
	if until != nil {
		c.Until, ok = until.AsTime(), ok && until.IsValid() && !until.AsTime().IsZero()
	}
	if text := when.GetCel(); text != "" {
		expr, err := spec.ParseCEL(text)
		c.CEL, c.CELText, ok = expr, text, ok && err == nil
	}
	if !ok {
		return Conditions{}, false
	}
	return c, true
}

// headerValues converts a map of string lists to a slice sorted by name.
func headerValues(m map[string]*ztv1.Strings) []HeaderValues {
	var out []HeaderValues
	for name, values := range m {
		out = append(out, HeaderValues{Name: name, Values: sortedSet(values.GetValues())})
	}
	slices.SortFunc(out, func(a, b HeaderValues) int { return strings.Compare(a.Name, b.Name) })
	return out
}

func (h HeaderValues) invalid() bool { return h.Name == "" || len(h.Values) == 0 }

func comparePrefix(a, b netip.Prefix) int {
	if c := a.Addr().Compare(b.Addr()); c != 0 {
		return c
	}
	return a.Bits() - b.Bits()
}

// empty reports whether c has no conditions.
func (c Conditions) empty() bool { return reflect.ValueOf(&c).Elem().IsZero() }

// The unmet type describes a grant condition that a request fails.
type unmet struct {
	reason string // such as "requires header x-env to be one of [prod], but the header is missing"
	remedy string // such as "send a matching header, or widen the grant's when.headers"
}

// The unmet method returns the conditions that a request fails, or nil if the request satisfies all of them.
// r.Authority must not be empty.
func (c Conditions) unmet(r *Request) []unmet {
	var out []unmet
	fail := func(remedy string, reasons ...string) {
		if len(reasons) > 0 {
			out = append(out, unmet{strings.Join(reasons, " and "), remedy})
		}
	}
	if c.Preflight && !r.isPreflight() {
		fail("send a JWT", "allows only CORS preflights without a user")
	}
	if c.Users != nil && r.Token.Known != nil {
		fail("check the person's account and login at the provider, or widen the grant's from.users", c.Users.unmet(r)...)
	} else if c.Users != nil {
		fail(userRemedy, c.Users.unmet(r)...)
	}
	fail("send a matching header, or widen the grant's when.headers", c.unmetHeaders(r)...)
	switch {
	case c.Until.IsZero():
	case r.Time.IsZero():
		fail("specify a time for the request", noTime)
	case !r.Time.Before(c.Until):
		fail("set the grant's until field to a later time", fmt.Sprintf("expired at %s, before the request at %s", formatTime(c.Until), formatTime(r.Time)))
	}
	switch inWindow := func(w Window) bool { return w.contains(r.Time) }; {
	case c.Windows == nil:
	case r.Time.IsZero():
		fail("widen the grant's when.windows", noTime)
	case !slices.ContainsFunc(c.Windows, inWindow):
		fail("widen the grant's when.windows", fmt.Sprintf("is active during %s, not at %s", shortList(stringsOf(c.Windows, Window.String)), formatTime(r.Time)))
	}
	if !c.admitsSource(r) {
		requires := "requires a source address in " + bracketed(stringsOf(c.Sources, netip.Prefix.String))
		if r.knowsSource() {
			fail(fmt.Sprintf("add %s to the grant's sourceCIDRs", netip.PrefixFrom(r.source(), r.source().BitLen())), fmt.Sprintf("%s, not %s", requires, r.source()))
		} else {
			fail("check the address with \"ztctl can --source\"", requires+", but the address is unknown")
		}
	}
	if c.CEL != nil {
		if holds, err := c.CEL.Eval(r.variables()); err != nil {
			fail("widen the grant's when.cel expression", fmt.Sprintf("requires %s, which cannot be evaluated for this request", c.CELText))
		} else if !holds {
			fail("widen the grant's when.cel expression", "requires "+c.CELText)
		}
	}
	return out
}

const (
	noTime     = "has a time condition, but the request has no time"
	userRemedy = "send a JWT for a matching user, or widen the grant's from.users"
)

func (c Conditions) admitsSource(r *Request) bool {
	return c.Sources == nil || r.knowsSource() && slices.ContainsFunc(c.Sources, func(p netip.Prefix) bool { return p.Contains(r.source()) })
}

func (c Conditions) unmetHeaders(r *Request) []string {
	var out []string
	for _, want := range c.Headers {
		if got, present := r.header(want.Name); !present {
			out = append(out, fmt.Sprintf("requires header %s to be one of %s, but the header is missing", want.Name, bracketed(want.Values)))
		} else if !slices.Contains(want.Values, got) {
			out = append(out, fmt.Sprintf("requires header %s to be one of %s, but the request has %q", want.Name, bracketed(want.Values), got))
		}
	}
	return out
}

// texts returns a short phrase for each condition, or nil if there are no conditions.
func (c Conditions) texts() []string {
	var out []string
	if c.Preflight {
		out = append(out, "the request is a CORS preflight")
	}
	if c.Users != nil {
		out = append(out, c.Users.String())
	}
	for _, h := range c.Headers {
		out = append(out, fmt.Sprintf("header %s is %s", h.Name, joinOr(h.Values)))
	}
	if c.Windows != nil {
		out = append(out, "within "+joinOr(stringsOf(c.Windows, Window.String)))
	}
	if !c.Until.IsZero() {
		out = append(out, "until "+formatTime(c.Until))
	}
	if c.Sources != nil {
		out = append(out, "from "+joinOr(stringsOf(c.Sources, netip.Prefix.String)))
	}
	if c.CEL != nil {
		out = append(out, c.CELText)
	}
	return out
}

// fitTCP reports whether a proxy can evaluate all of c for a TCP connection, where only the time and the
// peer's address are available.
func (c Conditions) fitTCP() bool {
	c.Windows, c.Until, c.Sources = nil, time.Time{}, nil
	return c.empty()
}

// fitExternal reports whether all conditions in c can be enforced on calls to an external service. The
// caller's own proxy authorizes those calls. It cannot enforce user conditions, because it does not verify
// JWTs. It cannot enforce source address conditions either, because its peer is always the calling workload.
func (c Conditions) fitExternal() bool {
	c.Headers, c.Windows, c.Until, c.CEL, c.CELText = nil, nil, time.Time{}, nil, ""
	return c.empty()
}

// onlyUsers reports whether c has no conditions other than Users.
func (c Conditions) onlyUsers() bool {
	c.Users = nil
	return c.empty()
}

// triedAlone reports whether a proxy must evaluate rules with conditions c one at a time, because it cannot
// find the matching rule by looking up a value from the request.
func (c Conditions) triedAlone() bool {
	if c.Users != nil && slices.ContainsFunc(c.Users.Claims, func(of UserClaim) bool {
		return slices.Contains([]ClaimKind{ListClaim, WordsClaim, NumberClaim}, of.Kind)
	}) {
		return true
	}
	c.Users, c.Windows, c.Until = nil, nil, time.Time{}
	return !c.empty()
}

const minutesOfDay = 24 * 60

// Window is a recurring interval of local time that includes Start and excludes End. If End is not after
// Start, the window crosses midnight.
type Window struct {
	Zone       string         // IANA time zone name
	Days       []time.Weekday // days on which the window starts; sorted; nil means every day
	Start, End int            // minutes after midnight; never equal to each other

	location *time.Location // loaded from Zone
}

// newWindow parses a window. ok is false if spec.Check would reject it.
func newWindow(w *ztv1.Window) (out Window, ok bool) {
	out.Zone = w.GetZone()
	var zone, start, end error
	out.location, zone = time.LoadLocation(out.Zone)
	out.Start, start = spec.ParseClock(w.GetStart())
	out.End, end = spec.ParseClock(w.GetEnd())
	// Reject "", "Local", and zones that package spec does not list, because their meaning depends on the
	// host.
	ok = errors.Join(zone, start, end) == nil && spec.ZoneKnown(out.Zone) && out.Start != out.End && out.Start < minutesOfDay
	for _, name := range w.GetDays() {
		i := slices.Index(spec.Days(), name)
		out.Days, ok = append(out.Days, time.Weekday(i)), ok && i >= 0
	}
	slices.Sort(out.Days)
	if out.Days = slices.Compact(out.Days); len(out.Days) == len(spec.Days()) {
		out.Days = nil
	}
	return out, ok
}

// contains reports whether t is in the window, using local wall-clock time. If a clock change skips an hour,
// that hour never matches. If a clock change repeats an hour, that hour matches twice.
func (w Window) contains(t time.Time) bool {
	local := t.In(w.location)
	minute, day := local.Hour()*60+local.Minute(), local.Weekday()
	if w.Start < w.End {
		return w.on(day) && w.Start <= minute && minute < w.End
	}
	return w.on(day) && w.Start <= minute || w.on((day+6)%7) && minute < w.End
}

func (w Window) on(day time.Weekday) bool { return w.Days == nil || slices.Contains(w.Days, day) }

// always reports whether the window is open at all times.
func (w Window) always() bool { return w.Days == nil && w.Start == 0 && w.End == minutesOfDay }

func (w Window) compare(o Window) int {
	return cmp.Or(cmp.Compare(w.Zone, o.Zone), cmp.Compare(w.Start, o.Start), cmp.Compare(w.End, o.End), slices.Compare(w.Days, o.Days))
}

// String formats w like "09:00-17:00 mon,tue Europe/Berlin".
func (w Window) String() string {
	out := fmt.Sprintf("%02d:%02d-%02d:%02d ", w.Start/60, w.Start%60, w.End/60, w.End%60)
	if w.Days != nil {
		out += strings.Join(stringsOf(w.Days, func(d time.Weekday) string { return spec.Days()[d] }), ",") + " "
	}
	return out + w.Zone
}

// nextEdge returns the earliest time after t at which the local clock reaches Start, End, or midnight, or at
// which the zone's UTC offset changes.
func (w Window) nextEdge(t time.Time) time.Time {
	local := t.In(w.location)
	into := time.Duration(local.Hour())*time.Hour + time.Duration(local.Minute())*time.Minute +
		time.Duration(local.Second())*time.Second + time.Duration(local.Nanosecond())
	next := 24 * time.Hour
	for _, minute := range []int{w.Start, w.End} {
		if edge := time.Duration(minute) * time.Minute; edge > into {
			next = min(next, edge)
		}
	}
	edge := t.Add(next - into)
	if _, change := local.ZoneBounds(); change.After(t) && change.Before(edge) {
		return change
	}
	return edge
}
