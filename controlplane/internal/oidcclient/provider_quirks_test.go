package oidcclient

import "testing"

func TestConnector(t *testing.T) {
	for sub, want := range map[string]string{
		"CgRhbm5hEgRsZGFw": "ldap", "CgRhbm5hEgRsZGE": "", "CgRhbm5h": "", "": "", "anna": "", "auth0|4711": "", "108234567890123456789": "",
	} {
		if got := Connector(sub); got != want {
			t.Errorf("Connector(%q) returned %q, want %q", sub, got, want)
		}
	}
}
