// Package manual returns the addresses of the manual's pages. Messages cite a page by its URL, because their readers
// have no checkout, and often read a server's message on another machine.
package manual

import (
	"regexp"
	"strings"
	"sync"

	"github.com/ztmesh/ztmesh/internal/version"
)

// URL returns the address of a page in the manual of this program's version. The page is a path from the repository's
// root with an optional anchor, such as "docs/operations/ca.md#use-an-upstream-ca".
func URL(page string) string { return root() + page }

var root = sync.OnceValue(func() string { return "https://github.com/ztmesh/ztmesh/blob/" + gitRef(version.Of("")) + "/" })

var (
	pseudoVersion = regexp.MustCompile(`\d{14}-([0-9a-f]{12})$`)
	release       = regexp.MustCompile(`^\d+\.\d+\.\d+(-[0-9A-Za-z.-]+)?$`)
)

// gitRef returns the commit or the tag that a version was built from, or the main branch if the version names neither.
func gitRef(v string) string {
	v, _, _ = strings.Cut(v, "+")
	if m := pseudoVersion.FindStringSubmatch(v); m != nil {
		return m[1]
	}
	if v != version.Unknown && release.MatchString(v) {
		return "v" + v
	}
	return "main"
}
