package reason_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

func TestParseDetails(t *testing.T) {
	for details, want := range map[string]reason.Denial{
		"rbac_access_denied_matched_policy[default-deny]": {Reason: "default", Action: "default-deny"},
		"rbac_access_denied_matched_policy[none]":         {Reason: "default", Action: "none"},
		"rbac_access_denied_matched_policy[block:shop/a]": {Reason: "block:shop/a", Action: "block:shop/a"},
		"rbac_access_denied_matched_policy[token]":        {Reason: "token", Action: "token"},
		"rbac_access_denied_matched_policy[external]":     {Reason: "external", Action: "external"},
		"rbac_access_denied":                              {Reason: "default"},
		"jwt_authn_access_denied":                         {Reason: "token"},
		"jwt_authn_access_denied{Jwt_is_expired}":         {Reason: "token", Detail: "Jwt is expired"},
		"ext_authz_denied":                                {Reason: "external", Detail: "ext_authz_denied"},
		"ext_authz_error":                                 {Reason: "external", Detail: "ext_authz_error"},
		"upgrade_failed":                                  {Reason: "form", Detail: "upgrade_failed"},
		"via_upstream":                                    {},
		"direct_response":                                 {},
		"":                                                {},
	} {
		if got, denied := reason.ParseDetails(details); got != want || denied != (want.Reason != "") {
			t.Errorf("ParseDetails(%q) = %+v, %t, want %+v", details, got, denied, want)
		}
		if got := reason.DeniedBy(want.Action); want.Action != "" && got != details {
			t.Errorf("DeniedBy(%q) = %q, want %q", want.Action, got, details)
		}
	}
}

func TestNumberedAction(t *testing.T) {
	action := reason.NumberedAction(reason.ByGrant("shop/a"), 2)
	if got := reason.FromAction(action); action != "grant:shop/a#2" || got != "grant:shop/a" {
		t.Errorf("got the action %q with the reason %q, want grant:shop/a#2 and grant:shop/a", action, got)
	}
}
