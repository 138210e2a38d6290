// Package pathparam recognizes the path parameters of web frameworks, such as the ":id" in "/orders/:id".
//
// Such a segment is valid in a URL, so a spec cannot reject it. It matches only its own text wherever a wider match
// would allow or route more requests, and any segment wherever a narrower match would void a protection.
package pathparam

import (
	"regexp"
	"slices"
	"strings"
)

// parameter matches ":id" and "$id". The former may have a suffix, as in ":id.json", ":id(.:format)" and ":path+".
var parameter = regexp.MustCompile(`^(?::([A-Za-z_][\w-]*)(?:[.(+].*)?|\$([A-Za-z_]\w*))$`)

// reserved has the names that follow a literal "$" in well-known APIs, in lowercase.
var reserved = strings.Fields(`
	all apply batch count crossjoin each entity filter links metadata query ref root value ` + // OData
	`closure convert document evaluate everything expand export graphql import lastn lookup match meta
	snapshot stats submit subsumes summary transform translate validate versions ` + // FHIR
	`discovery rpc`) // Google APIs

// Name returns the name of the parameter that a whole segment stands for, or "" if the segment is ordinary text.
func Name(segment string) string {
	if segment == "" || segment[0] != ':' && segment[0] != '$' {
		return ""
	}
	m := parameter.FindStringSubmatch(segment)
	if m == nil || slices.Contains(reserved, strings.ToLower(m[2])) {
		return ""
	}
	return m[1] + m[2]
}

// Widen returns the paths with "*" in place of each parameter.
func Widen(paths []string) (out []string) {
	for _, path := range paths {
		segments := strings.Split(path, "/")
		for i, s := range segments {
			if Name(s) != "" {
				segments[i] = "*"
			}
		}
		out = append(out, strings.Join(segments, "/"))
	}
	return out
}
