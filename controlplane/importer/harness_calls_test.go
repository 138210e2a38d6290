package importer_test

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// call is one request from a pod to another.
type call struct {
	from, to       *pod
	caller, callee spec.Ref
	port           *ztv1.Port
	method, path   string
	headers        map[string]string
	source         netip.Addr
	token          *token // sent in the Authorization header
	plain          bool   // whether the call avoids every behavior that all imports report as different in ztmesh
}

func (c call) String() string {
	return fmt.Sprintf("%s %v at %s -> %s %v :%d %s %s %v %+v", c.caller, c.from.labels, c.source, c.callee, c.to.labels, c.port.GetPort(), c.method, c.path, c.headers, c.token)
}

type token struct {
	claims map[string]any
	forged bool
}

// values returns the values of a claim that is a string or a list of strings.
func (t *token) values(path ...string) []string {
	var v any = t.claims
	for _, name := range path {
		object, _ := v.(map[string]any)
		v = object[name]
	}
	var out []string
	walk(v, "", func(key string, v any) {
		if s, ok := v.(string); ok && key == "" {
			out = append(out, s)
		}
	})
	return out
}

func (t *token) isFor(audiences []string) bool {
	return slices.ContainsFunc(t.values("aud"), func(a string) bool { return slices.Contains(audiences, a) })
}

// space holds the test values for each request attribute, namely the values that the policies mention and
// near misses of them.
type space struct {
	methods, paths, issuers []string
	headers, claims         map[string][]string // the path of a nested claim is joined with "]["
	sources                 []netip.Addr
	haveSubjects            bool
}

var (
	bracketed = regexp.MustCompile(`^request\.(headers|auth\.claims)\[(.*)\]$`)
	wildcards = strings.NewReplacer("{*}", "x", "{**}", "x/y", "[^/]+", "x", "[0-9]+", "7", ".*", "x/y", "^", "", "$", "", "(", "", ")", "", "?", "", `\`, "")
	plainPath = regexp.MustCompile(`^(/[-\w][-\w.]*)*/?$`)
	plainCall = regexp.MustCompile(`^/[a-zA-Z]\w*(\.\w+)*/[a-zA-Z]\w*$`)
)

func (w *world) space(docs []*spec.Document) *space {
	s := &space{
		methods: []string{"GET", "POST", "DELETE", "get"}, paths: []string{"/", "/other", "/other/x", "/pkg.Other/Call"},
		headers: map[string][]string{}, claims: map[string][]string{"sub": {"somebody"}, "aud": {"other"}},
		sources: []netip.Addr{netip.MustParseAddr("198.51.100.200"), netip.MustParseAddr("2001:db8:ff::1")},
	}
	for _, o := range w.objects {
		walk(o.raw, "", s.add)
	}
	for _, d := range docs {
		if audiences := d.GetIdentityProvider().GetAudiences(); !slices.Contains(audiences, "audience.invalid") {
			s.claims["aud"] = append(s.claims["aud"], audiences...)
		}
	}
	for _, list := range []*[]string{&s.methods, &s.paths, &s.issuers} {
		slices.Sort(*list)
		*list = slices.Compact(*list)
	}
	return s
}

func (s *space) add(key string, v any) {
	if object, ok := v.(map[string]any); ok {
		s.addObject(strings.ToLower(key), object)
	}
	text, _ := v.(string)
	if p, err := netip.ParsePrefix(text); err == nil {
		s.sources = append(s.sources, p.Addr(), p.Masked().Addr().Next())
	} else if a, err := netip.ParseAddr(text); err == nil {
		s.sources = append(s.sources, a, a.Next())
	}
	switch key = strings.TrimPrefix(strings.ToLower(key), "not"); {
	case text == "":
	case key == "methods":
		s.methods = append(s.methods, strings.ReplaceAll(text, "*", "T"), strings.ToUpper(strings.ReplaceAll(text, "*", "X")))
	case key == "paths" || key == "pathexact" || key == "pathprefix" || key == "pathregex":
		for alternative := range strings.SplitSeq(text, "|") {
			s.addPath(alternative)
		}
	case key == "issuer":
		s.issuers = append(s.issuers, text)
	case key == "audiences":
		s.claims["aud"] = append(s.claims["aud"], text)
	case key == "requestprincipals":
		s.claims["sub"] = append(s.claims["sub"], around(text[strings.LastIndex(text, "/")+1:])...)
	case key == "fromparams":
		s.paths = append(s.paths, "/?"+text+"=bad")
	case key == "fromcookies":
		s.headers["cookie"] = append(s.headers["cookie"], text+"=bad")
	}
}

func (s *space) addObject(key string, object map[string]any) {
	texts := map[string][]string{}
	walk(object, "", func(key string, v any) {
		if text, ok := v.(string); ok {
			texts[strings.ToLower(key)] = append(texts[strings.ToLower(key)], text)
		}
	})
	name, into := strings.Join(texts["key"], ""), s.claims
	switch m := bracketed.FindStringSubmatch(name); {
	case key == "header" || key == "fromheaders":
		name, into = strings.ToLower(strings.Join(texts["name"], "")), s.headers
	case key == "verifyclaims":
		name = strings.Join(texts["path"], "][")
	case key != "when":
		return
	case m != nil && m[1] == "headers":
		name, into = strings.ToLower(m[2]), s.headers
	case m != nil:
		name = m[2]
	default:
		name = map[string]string{"request.auth.audiences": "aud", "request.auth.presenter": "azp", "request.auth.principal": "sub"}[name]
	}
	if name == "" || name == "iss" || name == "authorization" || name == "host" || name[0] == ':' {
		return
	}
	into[name] = append(into[name], "other")
	for _, field := range []string{"values", "notvalues", "value", "exact", "prefix", "suffix", "contains", "regex"} {
		for _, text := range texts[field] {
			if name == "sub" {
				text = text[strings.LastIndex(text, "/")+1:]
			}
			into[name] = append(into[name], around(text)...)
		}
	}
}

func around(text string) []string {
	text, _, _ = strings.Cut(wildcards.Replace(text), "|")
	text = cmp.Or(strings.ReplaceAll(text, "*", ""), "any")
	return []string{text, text, text, text, text + "x", "x" + text, strings.ToUpper(text), text + " x"}
}

func (s *space) addPath(pattern string) {
	for _, filler := range []string{"", "x"} {
		p := "/" + strings.TrimPrefix(strings.ReplaceAll(wildcards.Replace(pattern), "*", filler), "/")
		bare, last := strings.TrimSuffix(p, "/"), strings.LastIndex(p, "/")
		s.paths = append(s.paths, p, p+"x", bare+"/", bare+"/x", bare+"/x/y", "/x"+p, p[:last+1], "/"+strings.TrimPrefix(p[:last], "/"), strings.ToUpper(p),
			p+"?q=1", p+"?access_token=bad", "/"+p, bare+"//x", p+";v=1", bare+"/;x", "/x/.."+p, p+"%2Fx", bare+"/a%20b")
		if len(p) > 1 {
			s.paths = append(s.paths, fmt.Sprintf("/%%%02x%s", p[1], p[2:]), strings.NewReplacer(":", "%3A", "@", "%40").Replace(p))
		}
	}
}

// calls returns n calls for a route. If n is large enough, the calls include every combination of method and
// path. The remaining attributes and calls are random.
func (s *space) calls(route call, n int, random *rand.Rand) iter.Seq[call] {
	pick := func(list []string) string { return list[random.IntN(len(list))] }
	all := len(s.methods) * len(s.paths)
	rounds := 1
	if len(s.headers) > 0 || s.issuers != nil || len(s.sources) > 2 {
		rounds = 16
	}
	return func(yield func(call) bool) {
		for i := range min(n, all*rounds) {
			c := route
			if n < all {
				i = random.IntN(all)
			}
			c.method, c.path = s.methods[i%len(s.methods)], s.paths[i%all/len(s.methods)]
			c.source, c.headers = s.sources[random.IntN(len(s.sources))], map[string]string{}
			for _, name := range slices.Sorted(maps.Keys(s.headers)) {
				if random.IntN(3) > 0 {
					c.headers[name] = pick(s.headers[name])
				}
			}
			if s.issuers != nil && random.IntN(4) > 0 {
				c.token = s.token(pick, random)
			}
			c.plain = c.plain && c.isPlain()
			if !yield(c) {
				return
			}
		}
	}
}

func (s *space) token(pick func([]string) string, random *rand.Rand) *token {
	t := &token{claims: map[string]any{"iss": pick(s.issuers)}, forged: random.IntN(8) == 0}
	for _, name := range slices.Sorted(maps.Keys(s.claims)) {
		var value any = pick(s.claims[name])
		if name != "sub" && random.IntN(3) == 0 {
			value = []any{value, pick(s.claims[name])}
		}
		object, path := t.claims, strings.Split(name, "][")
		for _, outer := range path[:len(path)-1] {
			inner, ok := object[outer].(map[string]any)
			if !ok {
				inner = map[string]any{}
			}
			object[outer], object = inner, inner
		}
		object[path[len(path)-1]] = value
	}
	if !s.haveSubjects && random.IntN(8) == 0 {
		delete(t.claims, "sub")
	}
	return t
}

func (c call) isPlain() bool {
	path := strings.TrimSuffix(c.path, "?q=1")
	if c.port.GetProtocol() == "grpc" {
		return c.method == "POST" && plainCall.MatchString(path)
	}
	return plainPath.MatchString(path) && strings.Trim(c.method, "ABCDEFGHIJKLMNOPQRSTUVWXYZ") == "" && c.method != "CONNECT" && c.method != "TRACE"
}
