package reqgen

import (
	"net/url"
	"strings"
)

// AsClient turns a request into one that a client might send to a gateway. Often, its path and its query then match a
// rule of some route, or nearly match it.
func (g *Generator) AsClient(random Random, r Request) Request {
	if len(g.routes) == 0 || rarely(random, 3) {
		return r
	}
	rule := pick(random, pick(random, g.routes).GetEdgeRoute().GetRules())
	if paths := rule.GetPaths(); len(paths) > 0 && rarely(random, 2) {
		r.Path = examplePath(random, pick(random, paths))
	}
	var query []string
	for _, name := range sortedKeys(rule.GetQuery()) {
		value := pick(random, rule.GetQuery()[name].GetValues())
		plain := url.QueryEscape(name) + "=" + url.QueryEscape(value)
		query = append(query, pick(random, []string{
			plain, plain, plain, encodeAll(name) + "=" + encodeAll(value), name, plain + "x", "x" + plain, plain + ";x", plain + "%",
			name + "=other&" + plain, encodeAll(name) + "&" + plain, plain + "&" + name + "=other", "&=&%&%7&" + name + "x=1&" + plain,
		}))
	}
	if query != nil {
		r.Path, _, _ = strings.Cut(r.Path, "?")
		r.Path += "?" + strings.Join(query, "&")
	}
	return r
}

// encodeAll percent-encodes every byte.
func encodeAll(s string) (out string) {
	const digits = "0123456789abcdef"
	for _, c := range []byte(s) {
		out += string([]byte{'%', digits[c>>4], digits[c&0xf]})
	}
	return out
}
