package spec

import (
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// assertionKind implements kindRules for Assertion documents.
type assertionKind struct{}

func (assertionKind) validate(r *documentChecker, d *Document) { r.checkAssertion(d.GetAssertion()) }

func (assertionKind) index(c *setChecker, d *Document) {
	a := d.GetAssertion()
	c.testCounts[d.Ref().Namespace] += len(a.GetTests()) + len(a.GetNever()) + len(a.GetAlways())
}

func (assertionKind) check(c *setChecker, d *Document) { c.checkAssertion(d, d.GetAssertion()) }

func (assertionKind) mentions(m *mentions, d *Document) {
	for _, t := range d.GetAssertion().GetTests() {
		m.test(t)
	}
	for _, s := range d.GetAssertion().GetNever() {
		m.statement(s)
	}
	for _, s := range d.GetAssertion().GetAlways() {
		m.statement(s)
	}
}

func (assertionKind) dependents(Key, *Document, *Document) ([]Mention, []Key) { return nil, nil }

func (assertionKind) canonicalize(*ztv1.Document) {}

func (assertionKind) summary(d *Document, _ time.Time) string {
	a := d.GetAssertion()
	var words []string
	if n := len(a.GetTests()); n == 1 {
		words = append(words, "1 test")
	} else if n > 1 {
		words = append(words, fmt.Sprintf("%d tests", n))
	}
	if n := len(a.GetNever()); n > 0 {
		words = append(words, fmt.Sprintf("%d never", n))
	}
	if n := len(a.GetAlways()); n > 0 {
		words = append(words, fmt.Sprintf("%d always", n))
	}
	return strings.Join(words, ", ")
}

func (assertionKind) trustChanges(_, _ *Document) []string { return nil }

func (r *documentChecker) checkAssertion(a *ztv1.Assertion) {
	for i, t := range a.GetTests() {
		r.checkTest(itemPath("spec.tests", i), t)
	}
	for i, s := range a.GetNever() {
		r.checkStatement(itemPath("spec.never", i), s, true)
	}
	for i, s := range a.GetAlways() {
		r.checkStatement(itemPath("spec.always", i), s, false)
	}
}

func (r *documentChecker) checkStatement(path string, s *ztv1.Statement, never bool) {
	if s.GetFrom() != nil {
		if s.GetFrom().GetUsers() != nil {
			r.report(codeStatement, path+".from.users", "", "a statement cannot set the users field, because statements apply to all users")
		} else {
			r.checkCaller(path+".from", s.GetFrom(), never)
		}
	}
	if s.GetTo() != nil {
		r.checkTarget(path+".to", s.GetTo())
	}
	if len(s.GetTo().GetExcept()) > 0 {
		r.report(codeStatement, path+".to.except", "Remove the except list, and list only the methods and paths that the statement should cover.", "a statement cannot have an except list")
	}
	if len(s.GetTo().GetUserPaths()) > 0 {
		r.report(codeStatement, path+".to.userPaths", "Use \"paths\" with \"*\" in place of the claim, or write a test that sets a user.", "a statement cannot have userPaths")
	}
}

func (r *documentChecker) checkTest(path string, t *ztv1.Test) {
	if as := t.GetAs(); as != nil {
		r.checkSubject(path+".as", as)
	}
	request, err := ParseRequest(t.GetRequest(), r.namespace)
	if IsURLRequest(t.GetRequest()) {
		r.checkURLTest(path, t)
	} else if err != nil {
		hint := ""
		if words := strings.Fields(t.GetRequest()); len(words) > 1 && serviceHost.MatchString(words[1]) {
			hint = nameHint(path, words[1])
		}
		r.report(codeRequest, path+".request", hint, "%v", err)
	}
	switch {
	case t.GetBy() != "" && t.GetWant() == "deny":
		r.report(codeByWithDeny, path+".by", "", "the test expects grant %s to deny the request, but grants only allow requests", quote(t.GetBy()))
	case t.GetBy() != "":
		r.checkRef(path+".by", t.GetBy())
	}
	if s := t.GetSource(); s != "" {
		if addr, err := netip.ParseAddr(s); err != nil || addr.Zone() != "" || addr.Is4In6() || addr.String() != s {
			r.report(codeSource, path+".source", "", "%s is not a valid IP address", quote(s))
		}
	}
	for _, name := range sortedKeys(t.GetHeaders()) {
		at := keyPath(path+".headers", name)
		if why := headerProblem(name, false); why != "" {
			r.report(codeHeader, at, "", "%s %s", quote(name), why)
		}
		if v := t.GetHeaders()[name]; !isHeaderValue(v) {
			r.report(codeHeaderValue, at, "", "%s is not a valid header value", quote(v))
		}
	}
	if err == nil && request.TCP {
		if len(t.GetHeaders()) > 0 {
			r.report(codeTestOfTCP, path+".headers", "", "a TCP request cannot have headers")
		}
		if t.GetAs().GetUser() != nil && t.GetAs().GetGateway() == "" {
			r.report(codeTestOfTCP, path+".as.user", "", "a TCP request cannot have a user, because TCP connections carry no JWT")
		}
	}
}

func (r *documentChecker) checkSubject(path string, s *ztv1.Subject) {
	r.requireOne(codeSubject, path, false, field{"workload", s.GetWorkload() != ""}, field{"spiffeID", s.GetSpiffeId() != ""}, field{"gateway", s.GetGateway() != ""})
	if s.GetGateway() != "" {
		r.checkRef(path+".gateway", s.GetGateway())
	}
	if s.GetWorkload() != "" {
		r.checkRef(path+".workload", s.GetWorkload())
	}
	if s.GetSpiffeId() != "" {
		r.checkID(path+".spiffeID", s.GetSpiffeId())
	}
	if u := s.GetUser(); u != nil {
		r.checkLabel(path+".user.provider", u.GetProvider())
	}
}

// maxTests limits the number of tests and statements in a namespace. One server validates the changes to all
// namespaces sequentially, so a namespace with too many tests would delay everyone else's changes.
const maxTests = 10_000

func (c *setChecker) checkAssertion(d *Document, a *ztv1.Assertion) {
	if n := c.testCounts[d.Ref().Namespace]; n > maxTests {
		c.report(d, codeTooManyTests, "spec", "", "the Assertions in namespace %s have %d tests and statements; the limit is %d",
			d.Ref().Namespace, n, maxTests)
	}
	for i, t := range a.GetTests() {
		c.checkTest(d, itemPath("spec.tests", i), t)
	}
	for i, s := range a.GetNever() {
		c.checkStatement(d, itemPath("spec.never", i), s)
	}
	for i, s := range a.GetAlways() {
		c.checkStatement(d, itemPath("spec.always", i), s)
	}
}

func (c *setChecker) checkStatement(d *Document, path string, s *ztv1.Statement) {
	c.checkCaller(d, path+".from", s.GetFrom())
	for i, name := range s.GetFrom().GetGateways() {
		c.findGateway(d, itemPath(path+".from.gateways", i), name)
	}
	if ports, complete := c.resolveTarget(d, path+".to", s.GetTo(), nil); complete {
		c.checkProtocols(d, path+".to", s.GetTo(), ports)
	}
}

func (c *setChecker) checkTest(d *Document, path string, t *ztv1.Test) {
	namespace := d.Ref().Namespace
	c.checkWorkloadRef(d, path+".as.workload", t.GetAs().GetWorkload())
	c.findGateway(d, path+".as.gateway", t.GetAs().GetGateway())
	if u := t.GetAs().GetUser(); u != nil {
		c.checkUser(d, path+".as.user", u)
	}
	if by := t.GetBy(); by != "" {
		if ref, err := ParseRef(by, namespace); err == nil && !c.grants[ref] {
			c.report(d, codeNoGrant, path+".by", "", "grant %s does not exist", ref)
		}
	}
	path += ".request"
	r, err := ParseRequest(t.GetRequest(), namespace)
	if err != nil {
		return
	}
	called, known := c.findService(d, path, r.Service)
	if !known {
		return
	}
	if r.Port == "" && len(called.ports) > 1 {
		c.report(d, codeRequestPort, path, "", "a port must be specified, because service %s has several ports: %s", r.Service, strings.Join(portNames(called.ports), ", "))
		return
	}
	p := called.ports[0]
	if r.Port != "" {
		p = called.port(r.Port)
	}
	switch {
	case p == nil:
		c.report(d, codeNoPort, path, portHint(r.Port, called.ports), "service %s has no port %s", r.Service, quote(r.Port))
	case r.TCP && called.external: // an application can attempt a TLS connection to any external service
	case r.TCP != (p.GetProtocol() == "tcp") || r.GRPC && p.GetProtocol() != "grpc" && !p.GetGrpc():
		c.report(d, codeRequestProtocol, path, "", "port %s of %s has the protocol %s, which does not support this type of call", p.GetName(), r.Service, p.GetProtocol())
	}
}

// checkUser validates the claims of a test's user. It reports claims that the provider does not declare, and
// values that are invalid for the claim's kind.
func (c *setChecker) checkUser(d *Document, path string, u *ztv1.User) {
	p := c.findProvider(d, path+".provider", u.GetProvider())
	if p == nil || p.hasProblemNear("spec.claims") {
		return
	}
	for _, name := range sortedKeys(u.GetClaims()) {
		at, values := keyPath(path+".claims", name), u.GetClaims()[name].GetValues()
		claim := c.findClaim(d, at, p, name)
		if claim == nil {
			continue
		}
		if len(values) > 1 && !severalValues(ClaimKind(claim)) {
			c.report(d, codeClaimValue, at, "", "claim %s accepts only one value, but %d are listed", quote(name), len(values))
		}
		c.checkClaimValues(d, at, claim, values)
	}
}

// urlTestFormat is the log format that introduced URLs in the requests of tests.
const urlTestFormat = 6

var urlRequest = regexp.MustCompile(`^([A-Z_-]+ )?(?i:https?|wss?)://`)

// IsURLRequest reports whether a request is written as "[METHOD] URL". ParseRequest rejects every such text.
func IsURLRequest(text string) bool { return urlRequest.MatchString(text) }

// URLRequest is a request that a client outside the mesh sends to a gateway.
type URLRequest struct {
	Method string // as in ParseRequest, so it may be WS or GRPC
	Host   string // lowercase
	Port   uint32 // 0 if the URL has none
	Path   string // includes the query
	Plain  bool   // the request does not use TLS
}

// ParseURLRequest parses "[METHOD] URL". Its errors do not repeat the URL, which may contain a password.
func ParseURLRequest(text string) (URLRequest, error) {
	method, address, hasMethod := strings.Cut(text, " ")
	if !hasMethod {
		method, address = "GET", text
	}
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" || !slices.Contains([]string{"http", "https", "ws", "wss"}, u.Scheme) {
		return URLRequest{}, errors.New(`write a request to a gateway as "METHOD https://HOST/PATH"`)
	}
	r := URLRequest{Method: method, Plain: u.Scheme == "http" || u.Scheme == "ws", Path: "/"}
	r.Host = strings.ToLower(strings.TrimSuffix(strings.TrimSuffix(u.Host, ":"+u.Port()), "."))
	if u.Port() != "" {
		port, err := strconv.ParseUint(u.Port(), 10, 16)
		if err != nil || port == 0 {
			return r, errors.New("the URL's port must be a number from 1 to 65535")
		}
		r.Port = uint32(port)
	}
	if strings.HasPrefix(u.Scheme, "ws") {
		r.Method = "WS"
	}
	// Use the path as it was written, because url.Parse may change its encoding.
	_, rest, _ := strings.Cut(address, "://")
	rest, _, _ = strings.Cut(rest, "#")
	if i := strings.IndexAny(rest, "/?"); i >= 0 {
		r.Path += strings.TrimPrefix(rest[i:], "/")
	}
	return r, nil
}

// To returns the request in the syntax of ParseRequest, addressed to SERVICE[:PORT].
func (r URLRequest) To(service string) string {
	if r.Method == "GRPC" {
		return r.Method + " " + service + " " + strings.TrimPrefix(r.Path, "/")
	}
	return r.Method + " " + service + " " + r.Path
}

var urlWithUser = regexp.MustCompile(`^[^/]*//[^/?#]*@`)

// checkURLTest validates the request of a test that names a URL.
func (r *documentChecker) checkURLTest(path string, t *ztv1.Test) {
	const hint = `Write the request as "GET https://HOST/PATH", "wss://HOST/PATH" or "GRPC https://HOST/pkg.Service/Method".`
	path += ".request"
	u, err := ParseURLRequest(t.GetRequest())
	switch {
	case err != nil:
		r.report(codeRequest, path, hint, "%v", err)
	case urlWithUser.MatchString(t.GetRequest()):
		r.report(codeRequest, path, "Remove them, and describe the user in as.user.", "the URL must not contain a user name or a password")
	case t.GetAs().GetGateway() == "":
		r.report(codeRequest, path, `Set as.gateway, or write the request as "METHOD SERVICE /PATH".`, "only a request through a gateway can be a URL")
	case u.Method == "TCP":
		r.report(codeRequest, path, `Write the request as "TCP SERVICE".`, "a tunnel has no URL")
	case strings.Contains(u.Path, " "):
		r.report(codeRequest, path, "Write a space as %20.", "the URL must not contain a space")
	case r.checkPublicHost(path, u.Host, false):
		if _, err := ParseRequest(u.To("any/any"), ""); err != nil {
			r.report(codeRequest, path, hint, "%v", err)
		}
	}
}

// URLMentions returns the references that the tests of a route's URLs contain.
func URLMentions(route *Document) []Mention {
	out := routeHostMentions(route)
	for i := range out {
		out[i].What = MentionURL
	}
	return out
}
