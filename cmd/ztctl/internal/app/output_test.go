package app

import (
	"bytes"
	"encoding/json"
	"testing"
	"unicode"

	"go.yaml.in/yaml/v3"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestNothingDrivesTheTerminal checks that untrusted text cannot control the terminal or change the text
// direction, and that JSON and YAML output preserve the text.
func TestNothingDrivesTheTerminal(t *testing.T) {
	hostile := "a\x1b[2J\u009b2J\u007f\u0085\u202egnp\u2066\u200fü"
	foul := func(s string) bool {
		for _, r := range s {
			if r != '\n' && (unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r)) {
				return true
			}
		}
		return false
	}
	for _, output := range []string{"table", "json", "yaml"} {
		var b bytes.Buffer
		a := &App{Out: &b}
		a.Settings.Output = output
		p := &ztv1.Proxy{Instance: hostile}
		if err := a.Print(p, func() error { return a.PrintTable("INSTANCE", [][]string{{p.Instance}}) }); err != nil {
			t.Fatal(err)
		}
		if foul(b.String()) {
			t.Errorf("%s: %q", output, b.String())
		}
		var back struct{ Instance string }
		read := map[string]func([]byte, any) error{"json": json.Unmarshal, "yaml": yaml.Unmarshal}[output]
		if read != nil && (read(b.Bytes(), &back) != nil || back.Instance != hostile) {
			t.Errorf("%s, read again: %q", output, back.Instance)
		}
	}
}
