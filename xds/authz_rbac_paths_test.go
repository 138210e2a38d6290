package xds_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// ownPathsConfig returns a configuration whose only rule has Except entries and a path that contains a claim.
func ownPathsConfig() *xds.Config {
	c := xdstest.RulesConfig("127.0.0.1:1", xds.Rule{
		Grant: "shop/own", Callers: xdstest.ByWeb(),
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
	if diff := diffResources(xdstest.MustBuild(t, ownPathsConfig()), xdstest.MustBuild(t, c)); diff != "" {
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
		if _, err := xds.Build(c, xdstest.Instance); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
