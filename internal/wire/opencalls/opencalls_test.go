package opencalls

import (
	"encoding/json"
	"strings"
	"testing"
)

// TestCheck opens each call under one list, and checks it under a second one. The lists pin the format that servers send.
func TestCheck(t *testing.T) {
	const before = `{
		"shop/api": {"hosts": ["api.example", "*.cdn.example"], "ports": [{"First": 443, "Last": 444}], "connections": true, "certificate": "shop/bank"},
		"shop/db": {"hosts": ["db.example"], "ports": [{"First": 22, "Last": 22}], "reserved": ["127.0.0.0/30"]},
		"shop/lab": {"addresses": ["10.0.0.0/24", "127.0.0.0/24"], "ports": [{"First": 22, "Last": 22}], "reserved": ["127.0.0.0/30"]}}`
	for name, tt := range map[string]struct {
		call             Call
		old, replacement string
		want             string
	}{
		"another spelling of the host":    {Call{Service: "shop/api", Host: "API.example.", Port: 443}, "", "", ""},
		"an unknown server":               {Call{Service: "shop/api"}, "api.example", "new.example", ""},
		"a removed service":               {Call{Service: "shop/api"}, "shop/api", "shop/new", "may no longer call"},
		"a request without passthrough":   {Call{Service: "shop/api"}, "true", "false", ""},
		"a connection without it":         {Call{Service: "shop/api", Connection: true}, "true", "false", "may no longer call"},
		"a removed host":                  {Call{Service: "shop/api", Host: "api.example"}, "api.example", "new.example", "no longer belongs"},
		"a host that a wildcard takes":    {Call{Service: "shop/api", Host: "api.example"}, "api.example", "*.example", ""},
		"a narrower wildcard":             {Call{Service: "shop/api", Host: "a.cdn.example"}, "*.cdn", "*.a.cdn", "no longer belongs"},
		"a removed port":                  {Call{Service: "shop/api", Port: 444}, "444", "443", "no longer belongs"},
		"a removed address":               {Call{Service: "shop/lab", Host: "10.0.0.200"}, "10.0.0.0/24", "10.0.0.0/25", "no longer belongs"},
		"an address that needs no waiver": {Call{Service: "shop/lab", Host: "10.0.0.1"}, "/30", "/32", ""},
		"an address that keeps it":        {Call{Service: "shop/lab", Host: "127.0.0.0"}, "/30", "/32", ""},
		"an address that loses it":        {Call{Service: "shop/lab", Host: "127.0.0.1"}, "/30", "/32", "Exception"},
		"a name and a narrower Exception": {Call{Service: "shop/db", Host: "db.example"}, "/30", "/32", "Exception"},
		"a name and a wider Exception":    {Call{Service: "shop/db", Host: "db.example"}, "/30", "/8", ""},
		"an erased certificate":           {Call{Service: "shop/api"}, "shop/bank", "shop/erased", "has been erased"},
	} {
		check := func(list string) string {
			var all Services
			if err := json.Unmarshal([]byte(list), &all); err != nil {
				t.Fatal(err)
			}
			return all.Check(&tt.call, func(credential string) bool { return credential == "shop/erased" })
		}
		if got := check(before); got != "" {
			t.Errorf("%s: before the change, got %q, want no reason", name, got)
		}
		if got := check(strings.ReplaceAll(before, tt.old, tt.replacement)); !strings.Contains(got, tt.want) || (got == "") != (tt.want == "") {
			t.Errorf("%s: got %q, want %q", name, got, tt.want)
		}
	}
}
