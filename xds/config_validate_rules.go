package xds

import (
	"errors"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"cel.dev/cel-go/common"
	"cel.dev/cel-go/common/ast"
	"cel.dev/cel-go/common/operators"
	"cel.dev/cel-go/parser"
	exprpb "google.golang.org/genproto/googleapis/api/expr/v1alpha1"

	"github.com/ztmesh/ztmesh/identity/names"
)

// This file validates rules, Blocks and conditions. A nil list means "any", but an empty list is always an
// error. Removing the last item from a list therefore cannot accidentally allow everything.

// policy checks the rules, Blocks and shadow rules of a port.
func (v *validation) policy(in *Inbound) {
	v.check(in.Protocol == TCP || !in.ServerFirst, "only a TCP port can be server-first")
	v.check(in.Protocol.IsHTTP() || !in.EncodedSlashes, "a TCP port does not support encoded slashes in paths")
	v.upgrades(in.Upgrades, in.Protocol)
	v.rules(in.Rules, in)
	v.gatewayAccess(in)
	switch {
	case in.Shadow == nil:
	case in.Protocol.IsHTTP():
		v.rules(in.Shadow.Rules, in)
	default:
		v.check(len(in.Entrances) > 0, "a TCP port does not support shadow rules, except for tunnels")
		v.tunnelRules(in.Shadow.Rules, in)
	}
	v.distinct(len(in.Blocks), func(i int) string { return in.Blocks[i].Name })
	for i := range in.Blocks {
		v.block(&in.Blocks[i], in.Protocol)
	}
}

func (v *validation) rules(rules []Rule, in *Inbound) {
	for i := range rules {
		r := &rules[i]
		v.rule(r)
		for _, u := range r.Upgrades {
			v.check(slices.Contains(in.Upgrades, u), "grant %s: the port does not support upgrades to %q", r.Grant, u)
		}
		if in.Protocol != TCP {
			continue
		}
		v.check(r.Methods == nil && r.Paths == nil && r.Upgrades == nil && r.Except == nil,
			"grant %s: a TCP port does not support methods, paths or upgrades", r.Grant)
		v.check(r.Users == nil && r.Headers == nil && r.CEL == "" && !r.Preflight, "grant %s: a TCP port does not support users, headers or cel", r.Grant)
		v.check(!in.ServerFirst || r.unconditional(), "grant %s: a server-first port does not support conditions", r.Grant)
	}
}

func (v *validation) rule(r *Rule) {
	v.checkText(isRef(r.Grant), "grant %q must have the form namespace/name", r.Grant)
	v.callers("grant", r.Grant, &r.Callers)
	v.checkText(r.Callers.Domains == nil, "grant %s: only Blocks can select callers by trust domain", r.Grant)
	v.checkText(r.Methods == nil || len(r.Methods) > 0, "grant %s: the list of methods must not be empty", r.Grant)
	v.checkText(r.Paths == nil || len(r.Paths) > 0, "grant %s: the list of paths must not be empty", r.Grant)
	v.checkText(r.Upgrades == nil || len(r.Upgrades) > 0, "grant %s: the list of upgrades must not be empty", r.Grant)
	for _, m := range r.Methods {
		v.checkText(isMethod(m), "grant %s: %q is not a method that a grant can allow", r.Grant, m)
	}
	for _, p := range r.Paths {
		v.checkText(p.withoutClaims().valid(), "grant %s: path %q is not a canonical path of kind %q", r.Grant, p.Value, string(p.Kind))
		if p.Kind == UserPattern {
			v.userPath(r, p.Value)
		}
	}
	v.checkText(r.PathClaims == nil || r.Users != nil, "grant %s: a path that refers to JWT claims requires a users condition", r.Grant)
	if !r.unconditional() {
		v.conditions("grant "+r.Grant, &r.Conditions)
	}
}

// userPath checks that a UserPattern refers to at least one claim, and that the rule's PathClaims defines
// every claim in the pattern.
func (v *validation) userPath(r *Rule, pattern string) {
	v.checkText(strings.Contains(pattern, "{"), "grant %s: path %q must contain at least one claim", r.Grant, pattern)
	for segment := range strings.SplitSeq(pattern, "/") {
		if name, ok := claimName(segment); ok {
			path := r.PathClaims[name]
			v.checkText(len(path) > 0 && !slices.Contains(path, ""), "grant %s: path %q: unknown claim %q", r.Grant, pattern, name)
		}
	}
}

func (v *validation) except(subject string, e Except) {
	v.check(e.Methods != nil || e.Paths != nil, "%s: an except entry must have methods or paths", subject)
	v.check(e.Methods == nil || len(e.Methods) > 0, "%s: the list of methods in an except entry must not be empty", subject)
	v.check(e.Paths == nil || len(e.Paths) > 0, "%s: the list of paths in an except entry must not be empty", subject)
	for _, m := range e.Methods {
		v.check(isMethod(m), "%s: %q is not a valid method for an except entry", subject, m)
	}
	for _, p := range e.Paths {
		ok := p == "/" || validPattern(p) && !strings.HasSuffix(p, "/") && !strings.HasSuffix(p, "/**")
		v.check(ok, "%s: except path %q must be canonical and must not end in \"/\" or \"/**\"", subject, p)
	}
}

// blockedSubject matches the subjects that are safe in a CEL string.
var blockedSubject = regexp.MustCompile(`^[A-Za-z]+=[0-9a-f-]+$`)

func (v *validation) block(b *Block, p Protocol) {
	v.check(isRef(b.Name), "block %q must have the form namespace/name", b.Name)
	v.check(b.Callers == nil || b.Users == nil, "block %s: callers and users cannot both be set", b.Name)
	v.check(b.Callers != nil || b.Subjects == nil, "block %s: subjects require callers, which may be empty", b.Name)
	v.check(!b.Retriable || b.Callers == nil && b.Users == nil, "block %s: only a Block of all requests can be retriable", b.Name)
	for _, s := range b.Subjects {
		v.check(blockedSubject.MatchString(s), "block %s: %q is not the subject of an instance's certificate", b.Name, s)
	}
	if b.Callers != nil && (b.Subjects == nil || !b.Callers.isEmpty()) {
		v.callers("block", b.Name, b.Callers)
	}
	if b.Users != nil {
		v.check(p.IsHTTP(), "block %s: a TCP port does not support users", b.Name)
		v.users("block "+b.Name, b.Users, b.Issuer == "")
	}
	v.check(b.Issuer == "" || b.Users.listsSubjects(), "block %s: an issuer requires users with exactly one top-level string claim", b.Name)
}

// listsSubjects reports whether u selects users by a single top-level string claim. The receiver may be nil.
func (u *Users) listsSubjects() bool {
	return u != nil && u.MaxAge == 0 && len(u.Claims) == 1 && len(u.Claims[0].Path) == 1 && u.Claims[0].Kind == StringClaim
}

func (c *Callers) isEmpty() bool { return !c.Any && len(c.IDs)+len(c.Prefixes)+len(c.Domains) == 0 }

func (v *validation) callers(kind, name string, c *Callers) {
	v.checkText(!c.isEmpty(), "%s %s: at least one caller is required", kind, name)
	for _, id := range c.IDs {
		v.checkText(v.isKnownID(id), "%s %s: caller %q is not in a known trust domain", kind, name, id)
	}
	for _, p := range c.Prefixes {
		v.checkText(v.isNamespace(p), "%s %s: caller prefix %q is not a namespace of trust domain %s", kind, name, p, v.trustDomain)
	}
	for _, td := range c.Domains {
		v.checkText(names.TrustDomain(td), "%s %s: %q is not a valid trust domain", kind, name, td)
	}
}

func (v *validation) conditions(subject string, c *Conditions) {
	if c.Users != nil {
		v.users(subject, c.Users, true)
	}
	v.check(c.Headers == nil || len(c.Headers) > 0, "%s: the list of headers must not be empty", subject)
	for _, h := range c.Headers {
		v.check(names.Header(h.Name), "%s: header %q must be a valid lowercase header name", subject, h.Name)
		// Empty values are not allowed, because Envoy cannot distinguish an empty header from a missing one.
		v.check(len(h.Values) > 0 && !slices.Contains(h.Values, ""),
			"%s: header %s: at least one value is required, and values must not be empty", subject, h.Name)
	}
	v.check(c.Windows == nil || len(c.Windows) > 0, "%s: the list of windows must not be empty", subject)
	for _, w := range c.Windows {
		v.check(w.valid(), "%s: %v is not a valid time window", subject, w)
	}
	v.check(c.Sources == nil || len(c.Sources) > 0, "%s: the list of sources must not be empty", subject)
	v.check(c.Clients == nil || len(c.Clients) > 0, "%s: the list of clients must not be empty", subject)
	for _, s := range slices.Concat(c.Sources, c.Clients) {
		p, err := netip.ParsePrefix(s)
		v.check(err == nil && p == p.Masked() && p.String() == s, "%s: %q is not a canonical CIDR range", subject, s)
	}
	v.check(c.Except == nil || len(c.Except) > 0, "%s: the list of except entries must not be empty", subject)
	for _, e := range c.Except {
		v.except(subject, e)
	}
	if c.CEL != "" {
		_, err := parseCEL(c.CEL)
		v.check(err == nil, "%s: cel: %v", subject, err)
	}
}

func (v *validation) users(subject string, u *Users, verified bool) {
	v.check(v.providerNames[u.Provider] || !verified && names.Label(u.Provider), "%s: provider %q is not configured", subject, u.Provider)
	v.check(u.Claims == nil || len(u.Claims) > 0, "%s: the list of claims must not be empty", subject)
	v.check(u.MaxAge >= 0 && u.MaxAge%time.Second == 0, "%s: max age %s must be a non-negative whole number of seconds", subject, u.MaxAge)
	for _, c := range u.Claims {
		v.check(len(c.Path) > 0 && !slices.Contains(c.Path, ""), "%s: the claim name must not be empty", subject)
		v.check(len(c.Values) > 0, "%s: claim %q: at least one value is required", subject, c.Path)
		switch c.Kind {
		case StringClaim, ListClaim, WordsClaim:
		case NumberClaim:
			for _, s := range c.Values {
				_, err := wholeNumber(s)
				v.check(err == nil, "%s: claim %q: %q must be an integer below 2^53", subject, c.Path, s)
			}
		case BooleanClaim:
			for _, s := range c.Values {
				v.check(s == "true" || s == "false", "%s: claim %q: %q must be true or false", subject, c.Path, s)
			}
		default:
			v.check(false, "%s: claim %q has unknown kind %q", subject, c.Path, c.Kind)
		}
	}
}

// The valid method reports whether the time window is well formed. The weekdays must be valid, and the start
// and end times must be within one day. The time zone name must be safe to embed in a CEL expression. The
// method does not check that the zone exists, because spec validation has already done so. If a proxy does
// not recognize the zone, the rule that uses the window does not match.
func (w Window) valid() bool {
	for _, r := range []byte(w.Zone) {
		if !alnum(r) && !strings.ContainsRune("/_+-", rune(r)) {
			return false
		}
	}
	for _, d := range w.Days {
		if d < time.Sunday || d > time.Saturday {
			return false
		}
	}
	return w.Zone != "" && (w.Days == nil || len(w.Days) > 0) &&
		w.Start >= 0 && w.Start < 1440 && w.End >= 0 && w.End <= 1440 && w.Start != w.End
}

// isNamespace reports whether p is the identity prefix of one namespace, in the trust domain or
// an alias.
func (v *validation) isNamespace(p string) bool {
	for _, prefix := range v.workloadPrefixes {
		rest, ok := strings.CutPrefix(p, prefix)
		ns, ok2 := strings.CutSuffix(rest, "/sa/")
		if ok && ok2 && names.Label(ns) {
			return true
		}
	}
	return false
}

// isKnownID reports whether rules may refer to the given identity. In the mesh's trust domain and its
// aliases, only workload identities qualify. In a federated trust domain, every identity qualifies.
func (v *validation) isKnownID(id string) bool {
	for _, prefix := range v.workloadPrefixes {
		if isWorkloadID(prefix, id) {
			return true
		}
	}
	return slices.ContainsFunc(v.federatedPrefixes, func(prefix string) bool {
		path, ok := strings.CutPrefix(id, prefix)
		return ok && spiffePath(path)
	})
}

// spiffePath reports whether p is a valid SPIFFE ID path without its leading slash (SPIFFE-ID, section 2.2).
// In particular, p must not contain a comma. Envoy joins multiple URI SANs with commas, so an ID with a comma
// could match a certificate that has several identities.
func spiffePath(p string) bool {
	for s := range strings.SplitSeq(p, "/") {
		if s == "" || s == "." || s == ".." {
			return false
		}
		for _, r := range []byte(s) {
			if !alnum(r) && !strings.ContainsRune("-._", rune(r)) {
				return false
			}
		}
	}
	return len(p) < 2048
}

func (p Path) valid() bool {
	if p.Kind == Pattern {
		return validPattern(p.Value)
	}
	if !canonicalPath(p.Value) {
		return false
	}
	switch p.Kind {
	case Exact:
		return true
	case Rest:
		return p.Value == "/" || !strings.HasSuffix(p.Value, "/")
	case OneSegment: // "/pkg.S/", see oneSegmentExpr
		return strings.HasSuffix(p.Value, "/") && strings.Count(p.Value, "/") <= maxSegments
	case Pattern, UserPattern:
	}
	return false
}

// validPattern reports whether p is a valid path pattern. A pattern is a canonical path with optional
// wildcards. Any segment may be "*", and the last segment may be "**". A "*" inside a longer segment is a
// literal character.
func validPattern(p string) bool {
	body, rest := strings.CutSuffix(p, "/**")
	if body == "" && rest {
		return true
	}
	return canonicalPath(body) && strings.Count(strings.TrimSuffix(p, "/"), "/") <= maxSegments &&
		!slices.Contains(strings.Split(body, "/"), "**") && !(rest && strings.HasSuffix(body, "/"))
}

// pathPunctuation lists the non-alphanumeric characters allowed in a canonical path. These are "/" and most
// of the pchar set of RFC 3986, section 3.3. The characters "%" and ";" are excluded.
const pathPunctuation = "-._~!$&'()*+,=:@/"

// maxSegments is the maximum number of segments in a Pattern path.
const maxSegments = 16

// claimName returns the name of the claim in a segment such as "{sub}".
func claimName(segment string) (name string, ok bool) {
	name, opens := strings.CutPrefix(segment, "{")
	name, closes := strings.CutSuffix(name, "}")
	return name, opens && closes
}

// wholeNumber parses an integer. The integer must be exactly representable as a float64, because proxies read
// all numbers in JWTs as float64.
func wholeNumber(s string) (float64, error) {
	n, err := strconv.ParseInt(s, 10, 64)
	if err == nil && (n <= -1<<53 || n >= 1<<53 || strconv.FormatInt(n, 10) != s) {
		err = strconv.ErrRange
	}
	return float64(n), err
}

// parseCEL parses a CEL expression into the syntax tree that Envoy expects, without source positions.
func parseCEL(text string) (*exprpb.Expr, error) {
	p, err := parser.NewParser(parser.Macros(parser.HasMacro))
	if err != nil {
		return nil, err
	}
	tree, problems := p.Parse(common.NewTextSource(text))
	if len(problems.GetErrors()) > 0 {
		return nil, errors.New(problems.ToDisplayString())
	}
	e, err := ast.ExprToProto(tree.Expr())
	if err != nil {
		return nil, err
	}
	return useNormalized(e), nil
}

// useNormalized rewrites an expression so that request.method, request.host and request.url_path refer to the
// normalized values that authz_path_normalization.lua stores in metadata.
func useNormalized(e *exprpb.Expr) *exprpb.Expr {
	switch k := e.GetExprKind().(type) {
	case *exprpb.Expr_SelectExpr:
		s := k.SelectExpr
		if key := normalizedAttributes[s.GetField()]; key != "" && s.GetOperand().GetIdentExpr().GetName() == "request" {
			return metadataExpr(key)
		}
		s.Operand = useNormalized(s.GetOperand())
	case *exprpb.Expr_CallExpr:
		if k.CallExpr.GetTarget() != nil {
			k.CallExpr.Target = useNormalized(k.CallExpr.GetTarget())
		}
		for i, a := range k.CallExpr.GetArgs() {
			k.CallExpr.Args[i] = useNormalized(a)
		}
	case *exprpb.Expr_ListExpr:
		for i, a := range k.ListExpr.GetElements() {
			k.ListExpr.Elements[i] = useNormalized(a)
		}
	}
	return e
}

// normalizedAttributes maps request attributes to the metadata keys that authz_path_normalization.lua stores them
// under.
var normalizedAttributes = map[string]string{"method": "method", "host": "host", "url_path": "path"}

// metadataExpr returns the expression metadata.filter_metadata["zt.path"][key].
func metadataExpr(key string) *exprpb.Expr {
	e := &exprpb.Expr{ExprKind: &exprpb.Expr_SelectExpr{SelectExpr: &exprpb.Expr_Select{
		Operand: &exprpb.Expr{ExprKind: &exprpb.Expr_IdentExpr{IdentExpr: &exprpb.Expr_Ident{Name: "metadata"}}},
		Field:   "filter_metadata",
	}}}
	for _, key := range []string{pathStateKey, key} {
		constant := &exprpb.Constant{ConstantKind: &exprpb.Constant_StringValue{StringValue: key}}
		e = &exprpb.Expr{ExprKind: &exprpb.Expr_CallExpr{CallExpr: &exprpb.Expr_Call{
			Function: operators.Index, Args: []*exprpb.Expr{e, {ExprKind: &exprpb.Expr_ConstExpr{ConstExpr: constant}}},
		}}}
	}
	return e
}

// authz_path_normalization.lua stores the normalized request path under these filter state keys. The stored path has no
// query and uses one canonical spelling for each character.
const (
	pathStateKey        = "zt.path"
	decodedPathStateKey = "zt.open" // the path with its slashes decoded; set only if it contains encoded slashes
)
