// Package script parses decision scripts. A decision script contains a spec and a list of requests with their
// expected decisions. All implementations of the policy language run the same scripts: the evaluator
// (policy.Decide), the interpreter of the compiled configuration (package rbactest), and real Envoy proxies
// (package envoyoracle).
//
// A script is a txtar archive. Its comment describes what it tests, and its *.yaml files form the spec. The
// optional file "users" declares the users whose JWTs the requests carry (see User). The optional file
// "instances" lists one instance per line as NAMESPACE/WORKLOAD ADDRESS, followed by "intercepts" if the
// instance intercepts its outbound calls. The file "decisions" lists one decision per line:
//
//	namespace shop
//	allow web -> orders GET /orders/7?x=1 by web-reads-orders
//	allow web -> orders:admin GET /stats by all-read, web-reads
//	allow web -> quotes GRPC shop.v1.Quotes/Get by web-quotes
//	allow web -> db TCP by web-db
//	allow web -> orders GET /.well-known/ztmesh/health because health
//	deny web -> orders DELETE /orders/7
//	deny web -> orders GET /a%2fb because form
//	deny web -> orders GET / host other.example because form
//	deny spiffe://other.example/ns/shop/sa/web -> orders GET / because transport
//	deny - -> orders GET / because transport
//	allow web -> orders GET / as ada header x-tier=gold from 10.1.2.3 by gold
//	deny web -> orders GET / as ada token expired because token
//	allow web -> orders GET /live upgrade websocket by live
//	allow - -> orders GET / plaintext from 10.1.2.3 because exception:shop/old
//	deny web -> orders GET / authorizer denies because external:shop/orders
//	deny web -> orders GET / at 2026-03-29T01:30:00Z
//	allow edge/public -> orders GET / as ada login shop.example@edge/public by staff
//
// "namespace" sets the default namespace for names on the following lines. The caller is a workload (which
// need not be declared), a gateway, a SPIFFE ID, or "-" for a caller without an identity. A TCP connection
// from a gateway is a tunnel. "by" lists every grant that
// matches, although a proxy reports only one of them. "because" gives the reason for the decision. A denial
// without a reason is a default denial. The method and path are sent unchanged. Empty lines and lines that
// start with "#" are ignored.
//
// The following clauses may appear between the request and the reason, in any order:
//
//	host AUTHORITY    the request's authority; defaults to the port's primary hostname
//	as USER           send a JWT for this user
//	login HOST@GATEWAY
//	                  send the user's login token for a host of a gateway instead. The host
//	                  is also the default authority. See LoginDefects for the kinds of token.
//	token KIND        send a special kind of token; see TokenKinds
//	header NAME=VALUE add a header; may be repeated
//	from ADDRESS      the source address; defaults to 127.0.0.1
//	at TIME           the time of the request (RFC 3339); defaults to Noon. Tests with
//	                  real proxies skip these lines and run the others at the current time.
//	upgrade PROTOCOL  send an upgrade request or an extended CONNECT
//	plaintext         connect without TLS
//	authorizer denies the external authorizer denies the request if it is called
package script

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/rogpeppe/go-internal/txtar"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// DefaultTrustDomain is the trust domain of a script whose spec has no Mesh document.
const DefaultTrustDomain = "shop.example"

// Script is one parsed script.
type Script struct {
	Name        string
	Comment     string
	TrustDomain string
	Docs        []*spec.Document
	Users       map[string]User // keyed by the name used in "as" clauses
	Instances   []policy.Instance
	Lines       []Line
}

// Line is one request and the expected decision.
type Line struct {
	Number  int    // the line number in the file "decisions", starting at 1
	Text    string // the original text of the line
	Request policy.Request
	GRPC    bool // whether the line describes a gRPC call; Request holds the equivalent POST
	Allow   bool
	By      []spec.Ref   // every matching grant, sorted; nil unless grants allow the request
	Because string       // the reason for the decision, as a policy.Reason constant; set only if the By field is nil
	User    string       // the user whose JWT the request carries, if any
	Token   string       // one of TokenKinds, or empty for an ordinary token
	Claimed policy.Token // the content of the user's token, even if the token is invalid
	Timed   bool         // whether the line sets Request.Time instead of using Noon
}

// Noon is the default time of a request. It applies to script lines without an "at" clause.
var Noon = time.Date(2026, time.June, 15, 12, 0, 0, 0, time.UTC)

// Parse reads a script. It returns an error if the spec is invalid or a line is incomplete.
func Parse(name string, archive []byte) (*Script, error) {
	ar := txtar.Parse(archive)
	s := &Script{Name: name, Comment: strings.TrimSpace(string(ar.Comment))}
	var files []spec.File
	var decisions *txtar.File
	var err error
	for i, f := range ar.Files {
		switch {
		case strings.HasSuffix(f.Name, ".yaml"):
			files = append(files, spec.File{Name: f.Name, Content: f.Data})
		case f.Name == "decisions":
			decisions = &ar.Files[i]
		case f.Name == "users":
			if s.Users, err = parseUsers(f.Data); err != nil {
				return nil, fmt.Errorf("%s: users: %w", name, err)
			}
		case f.Name == "instances":
			if s.Instances, err = parseInstances(f.Data); err != nil {
				return nil, fmt.Errorf("%s: instances: %w", name, err)
			}
		default:
			return nil, fmt.Errorf("%s: unexpected file %s; a script may contain only *.yaml, users, instances and decisions", name, f.Name)
		}
	}
	docs, problems := spec.Parse(files)
	if err := problems.Err(); err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	s.Docs = docs
	s.TrustDomain = cmp.Or(spec.MeshOf(docs).GetTrustDomain(), DefaultTrustDomain)
	if err := spec.Check(docs, s.TrustDomain).Err(); err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	if decisions == nil {
		return nil, fmt.Errorf("%s: the script has no decisions file", name)
	}
	var errs []error
	issued(s.Users, docs)
	p := parser{trustDomain: s.TrustDomain, users: s.Users}
	for i, text := range strings.Split(string(decisions.Data), "\n") {
		text = strings.TrimSpace(text)
		if text == "" || strings.HasPrefix(text, "#") {
			continue
		}
		if ns, ok := strings.CutPrefix(text, "namespace "); ok {
			p.namespace = ns
			continue
		}
		l, err := p.line(text)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: decisions:%d: %w", name, i+1, err))
			continue
		}
		l.Number, l.Request.Instances = i+1, s.Instances
		s.Lines = append(s.Lines, l)
	}
	return s, errors.Join(errs...)
}

func parseInstances(text []byte) (out []policy.Instance, err error) {
	for line := range strings.Lines(string(text)) {
		words := strings.Fields(line)
		if len(words) < 2 || len(words) > 3 || len(words) == 3 && words[2] != "intercepts" {
			return nil, fmt.Errorf("invalid instance %q; expected WORKLOAD ADDRESS [intercepts]", line)
		}
		i := policy.Instance{Intercepts: len(words) == 3}
		if i.Workload, err = spec.ParseRef(words[0], ""); err != nil {
			return nil, err
		}
		a, err := netip.ParseAddr(words[1])
		if err != nil {
			return nil, err
		}
		i.Addresses = []netip.Addr{a}
		out = append(out, i)
	}
	return out, nil
}

// Index returns the policy of the script's spec.
func (s *Script) Index() *policy.Index { return policy.New(s.TrustDomain, s.Docs) }

// Check compares the evaluator's decision with the decision that the script line expects. It returns an error
// if the verdict, the reason or the grants differ.
func (l Line) Check(d policy.Decision) error {
	want := "deny " + l.Because
	switch {
	case l.By != nil:
		want = fmt.Sprintf("allow by %v", l.By)
	case l.Allow:
		want = "allow " + l.Because
	}
	if d.Allowed == l.Allow && slices.Equal(d.Grants, l.By) && (l.By != nil || d.Reason == l.Because) {
		return nil
	}
	got := "deny " + d.Reason
	if d.Allowed {
		got = fmt.Sprintf("allow by %v (%s)", d.Grants, d.Reason)
	}
	return fmt.Errorf("decisions:%d: %s: want %s, got %s %q", l.Number, l.Text, want, got, d.Hints)
}

// Accepts reports whether a verdict and its reason match the decision that the script line expects. If the
// line lists grants, the reason must name one of them, in the form "grant:namespace/name".
func (l Line) Accepts(allowed bool, reason string) bool {
	if allowed != l.Allow {
		return false
	}
	if l.By == nil {
		return reason == l.Because
	}
	return slices.ContainsFunc(l.By, func(g spec.Ref) bool { return reason == "grant:"+g.String() })
}

type parser struct {
	trustDomain, namespace string
	users                  map[string]User
}

// line parses VERDICT CALLER -> SERVICE[:PORT] WHAT CLAUSE... [by G, G | because R].
func (p parser) line(text string) (Line, error) {
	l := Line{Text: text}
	words := strings.Fields(text)
	if len(words) < 5 || words[2] != "->" {
		return l, errors.New("invalid line; expected VERDICT CALLER -> SERVICE METHOD PATH")
	}
	switch words[0] {
	case "allow":
		l.Allow = true
	case "deny":
	default:
		return l, fmt.Errorf("invalid verdict %q; use allow or deny", words[0])
	}
	var err error
	if l.Request.CallerID, err = p.caller(words[1]); err != nil {
		return l, err
	}
	if l.Request.Service, l.Request.Port, err = spec.ParseServicePort(words[3], p.namespace); err != nil {
		return l, err
	}
	rest := words[5:]
	if words[4] == "TCP" {
		l.Request.TCP = true
	} else {
		if len(rest) == 0 {
			return l, errors.New("the request has no path")
		}
		l.Request.Method, l.Request.Path = words[4], rest[0]
		if words[4] == "GRPC" {
			l.GRPC, l.Request.Method, l.Request.Path = true, "POST", "/"+rest[0]
		}
		rest = rest[1:]
	}
	if rest, err = p.clauses(&l, rest); err != nil {
		return l, err
	}
	if err := p.token(&l); err != nil {
		return l, err
	}
	return l, p.reason(&l, rest)
}

// clauses parses the words between the request and the reason, and returns the rest.
func (p parser) clauses(l *Line, words []string) (rest []string, err error) {
	r := &l.Request
	r.Time = Noon
	for len(words) > 0 {
		word := words[0]
		if word == "plaintext" {
			r.Plaintext, words = true, words[1:]
			continue
		}
		if word == "by" || word == "because" || len(words) < 2 {
			break
		}
		value := words[1]
		switch word {
		case "host":
			r.Authority = value
		case "as":
			l.User = value
			if _, known := p.users[value]; !known {
				err = fmt.Errorf("unknown user %s", value)
			}
		case "login":
			host, gateway, _ := strings.Cut(value, "@")
			r.Token.Login = &policy.Login{Host: host}
			r.Token.Login.Gateway, err = spec.ParseRef(gateway, p.namespace)
		case "token":
			l.Token = value
			if !slices.Contains(TokenKinds(), value) {
				err = fmt.Errorf("unknown token kind %q; use one of %v", value, TokenKinds())
			}
		case "header":
			name, text, ok := strings.Cut(value, "=")
			if r.Headers = append(r.Headers, policy.Header{Name: name, Value: text}); !ok || name != strings.ToLower(name) {
				err = fmt.Errorf("invalid header %q; use name=value with a lowercase name", value)
			}
		case "from":
			r.Source, err = netip.ParseAddr(value)
		case "at":
			l.Timed = true
			r.Time, err = time.Parse(time.RFC3339Nano, value)
		case "upgrade":
			r.Upgrade = value
		case "authorizer":
			if r.Denied = true; value != "denies" {
				err = fmt.Errorf("invalid authorizer clause %q; the only valid value is \"denies\"", value)
			}
		default:
			return words, nil
		}
		if err != nil {
			return nil, err
		}
		words = words[2:]
	}
	return words, nil
}

// token sets the content of the request's token.
func (p parser) token(l *Line) error {
	login := l.Request.Token.Login
	switch {
	case login != nil && (l.User == "" || l.Token != "" && !slices.Contains(LoginDefects(), l.Token)):
		return fmt.Errorf("a login needs a user, and allows only the token kinds %v", LoginDefects())
	case login == nil && l.Token == TokenProviderKey:
		return fmt.Errorf("the token kind %s needs a login", l.Token)
	case l.Token == TokenNone, l.Token == TokenBasic:
	case l.Token == TokenOtherScheme:
		l.Request.Token.Unverified = Unsigned(p.users[l.User].Token(l.Request.Time))
	case l.Token != "" && l.Token != TokenLower && l.Token != TokenUpper:
		l.Request.Token = policy.Token{State: policy.TokenInvalid}
		if u := p.users[l.User]; l.User != "" && login == nil && l.Token != TokenOpaque && l.Token != TokenOtherIssuer {
			l.Claimed = policy.Token{State: policy.TokenValid, Provider: u.Provider, Claims: u.Token(l.Request.Time)}
			l.Request.Token.Unverified = Unsigned(l.Claimed.Claims)
		}
	case l.User != "":
		u := p.users[l.User]
		l.Request.Token = policy.Token{State: policy.TokenValid, Provider: u.Provider, Claims: u.Token(l.Request.Time)}
	}
	if login != nil {
		u := p.users[l.User]
		u.Issuer = "" // a login token has an issuer and an audience of its own
		l.Claimed = policy.Token{State: policy.TokenValid, Provider: u.Provider, Claims: u.Token(l.Request.Time), Login: login}
		if l.Request.Token.Login = login; l.Token == "" {
			l.Request.Token = l.Claimed
		}
		if !l.Request.TCP {
			l.Request.Authority = cmp.Or(l.Request.Authority, login.Host)
		}
	}
	return nil
}

func (p parser) caller(word string) (id string, err error) {
	switch {
	case word == "-":
		return "", nil
	case strings.Contains(word, "://"):
		return word, nil
	}
	ref, err := spec.ParseRef(word, p.namespace)
	return policy.ID(p.trustDomain, ref), err
}

func (p parser) reason(l *Line, words []string) error {
	switch {
	case len(words) == 0 && !l.Allow:
		l.Because = policy.ReasonDefault
	case len(words) == 2 && words[0] == "because":
		l.Because = words[1]
	case len(words) >= 2 && words[0] == "by" && l.Allow:
		for _, word := range strings.Split(strings.Join(words[1:], ""), ",") {
			ref, err := spec.ParseRef(word, p.namespace)
			if err != nil {
				return fmt.Errorf("by: %w", err)
			}
			l.By = append(l.By, ref)
		}
		slices.SortFunc(l.By, spec.Ref.Compare)
	default:
		return fmt.Errorf("the line must end in %q", "by GRANT, GRANT or because REASON")
	}
	return nil
}
