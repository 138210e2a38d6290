package cni_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/agent/cni"
)

// TestRun checks that a failure to load the rules affects only ADD commands for pods with a sidecar.
func TestRun(t *testing.T) {
	const injected = `{"runtimeConfig": {"io.kubernetes.cri.pod-annotations": {"ztmesh.dev/sidecar": "true"}}}`
	for _, c := range []struct {
		command, in, want string
		ok                bool
	}{
		{"ADD", `{"prevResult": {"ips": []}}`, `{"ips":[]}`, true},
		{"ADD", injected, "no nftables", false},
		{"ADD", "{", "unexpected EOF", false},
		{"DEL", injected, "", true},
		{"VERSION", "", "supportedVersions", true},
	} {
		var out strings.Builder
		ok := cni.Run(c.command, strings.NewReader(c.in), &out, func() error { return errors.New("no nftables") })
		if ok != c.ok || !strings.Contains(out.String(), c.want) {
			t.Errorf("%s %s: got %t %s, want %t %s", c.command, c.in, ok, &out, c.ok, c.want)
		}
	}
}

func TestCheck(t *testing.T) {
	const injected = `{"cniVersion": "1.0.0", "runtimeConfig": {"io.kubernetes.cri.pod-annotations": {"ztmesh.dev/sidecar": "true"}}}`
	for _, c := range []struct {
		in    string
		rules error
		want  string
	}{
		{injected, nil, ""},
		{injected, errors.New("no rules"), `{"cniVersion":"1.0.0","code":100,"msg":"ztmesh-cni: no rules"}` + "\n"},
		{`{"cniVersion": "1.0.0"}`, errors.New("no rules"), ""},
	} {
		var out strings.Builder
		ok := cni.Plugin{Check: func() error { return c.rules }}.Run("CHECK", strings.NewReader(c.in), &out)
		if ok != (c.want == "") || out.String() != c.want {
			t.Errorf("%s with %v: got %t %q, want %q", c.in, c.rules, ok, &out, c.want)
		}
	}
}
