package xds_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

// TestExcept covers the cases that the decision scripts miss: Except entries in rules that are grouped by
// path, a "*" at the maximum depth, and paths that are too long for authz_path_normalization.lua to decode.
func TestExcept(t *testing.T) {
	const deep = "/1/2/3/4/5/6/7/8/9/10/11/12/13/14/"
	grouped := xds.Rule{Grant: "shop/grouped", Callers: byWeb(), Methods: []string{"PUT"}}
	for i := range 30 {
		grouped.Callers.IDs = append(grouped.Callers.IDs, id(fmt.Sprint("shop/w", i)))
		grouped.Paths = append(grouped.Paths, xds.Path{Value: fmt.Sprint("/p", i), Kind: xds.Rest})
	}
	grouped.Except = []xds.Except{{Paths: []string{"/p1/admin", "/*/keys"}}}
	reads := xds.Rule{Grant: "shop/reads", Callers: byWeb(), Methods: []string{"GET"}}
	reads.Except = []xds.Except{{Paths: []string{"/admin", "/a/*/c", deep + "*/16"}}}

	long := strings.Repeat("x", 66_000)
	testRules(t, rulesConfig(newApp(t), grouped, reads), []requestCase{
		{request: ask("PUT", "/p1/x"), want: "200"},
		{request: ask("PUT", "/p1/Admin/x"), want: xds.ActionDefault},
		{request: ask("PUT", "/p2/keys"), want: xds.ActionDefault},
		{request: ask("GET", deep+"15/17"), want: "200"},
		{request: ask("GET", deep+"15/16/17"), want: xds.ActionDefault},
		{name: "a long path", request: ask("GET", "/a/"+long+"/d"), want: "200"},
		{name: "a long segment", request: ask("GET", "/a/"+long+"/c"), want: xds.ActionDefault},
		{name: "a long path below", request: ask("GET", "/admin/"+long), want: xds.ActionDefault},
		{name: "a long encoded path", request: ask("GET", "/%61dmin/"+long), want: xds.ActionForm},
		{name: "a long query", request: ask("GET", "/a/b/c?"+long), want: xds.ActionDefault},
	})
}

// ownPathsConfig returns a configuration whose only rule has Except entries and a path that contains a claim.
func ownPathsConfig() *xds.Config {
	c := rulesConfig("127.0.0.1:1", xds.Rule{
		Grant: "shop/own", Callers: byWeb(),
		Paths:      []xds.Path{{Value: "/users/{sub}/**", Kind: xds.UserPattern}, {Value: "/{id}", Kind: xds.UserPattern}},
		PathClaims: map[string][]string{"sub": {"sub"}, "id": {"org", "id"}},
		Conditions: xds.Conditions{
			Users:  &xds.Users{Provider: "corp"},
			Except: []xds.Except{{Methods: []string{"PUT", "POST"}}, {Paths: []string{"/users/*/b", "/users/a"}}},
		},
	})
	c.Providers = []xds.Provider{{Name: "corp", Issuer: "https://corp.example", Audiences: []string{"a"}, InlineKeys: "{}", ClockSkew: time.Second, Enforced: true}}
	return c
}

// TestOrderOfExceptions checks that the order of Except entries and UserPattern paths does not affect any
// resource.
func TestOrderOfExceptions(t *testing.T) {
	c := ownPathsConfig()
	r := c.Inbound[0].Rules[0]
	slices.Reverse(r.Paths)
	slices.Reverse(r.Except[0].Methods)
	slices.Reverse(r.Except[1].Paths)
	slices.Reverse(r.Except)
	if diff := diffResources(mustBuild(t, ownPathsConfig()), mustBuild(t, c)); diff != "" {
		t.Error(diff)
	}
}

// TestValidateExcept checks that Build rejects Except entries and UserPattern paths that it cannot translate
// correctly.
func TestValidateExcept(t *testing.T) {
	for want, edit := range map[string]func(*xds.Rule){
		"the list of except entries must not be empty":                func(r *xds.Rule) { r.Except = []xds.Except{} },
		"an except entry must have methods or paths":                  func(r *xds.Rule) { r.Except[0] = xds.Except{} },
		"methods in an except entry must not be empty":                func(r *xds.Rule) { r.Except[1].Methods = []string{} },
		"paths in an except entry must not be empty":                  func(r *xds.Rule) { r.Except[0].Paths = []string{} },
		`"put" is not a valid method`:                                 func(r *xds.Rule) { r.Except[0].Methods[0] = "put" },
		`except path "/a/**"`:                                         func(r *xds.Rule) { r.Except[1].Paths[0] = "/a/**" },
		`except path "/*/"`:                                           func(r *xds.Rule) { r.Except[1].Paths[0] = "/*/" },
		`except path "/%61"`:                                          func(r *xds.Rule) { r.Except[1].Paths[0] = "/%61" },
		"a path that refers to JWT claims requires a users condition": func(r *xds.Rule) { r.Users = nil },
		`unknown claim "sub"`:                                         func(r *xds.Rule) { r.PathClaims = nil },
		"must contain at least one claim":                             func(r *xds.Rule) { r.Paths[0].Value = "/users/*" },
		"is not a canonical path":                                     func(r *xds.Rule) { r.Paths[0].Value = "/users/x{sub}" },
	} {
		c := ownPathsConfig()
		edit(&c.Inbound[0].Rules[0])
		if _, err := xds.Build(c, instance); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
