package manual

import (
	"testing"

	"github.com/ztmesh/ztmesh/internal/version"
)

func TestURL(t *testing.T) {
	const want = "https://github.com/ztmesh/ztmesh/blob/main/docs/concepts/interception.md#dns"
	if got := URL("docs/concepts/interception.md#dns"); got != want {
		t.Errorf("URL() = %q, want %q", got, want)
	}
}

func TestGitRef(t *testing.T) {
	for v, want := range map[string]string{
		"1.2.0":                                "v1.2.0",
		"1.2.0-rc.1":                           "v1.2.0-rc.1",
		"1.2.0+dirty":                          "v1.2.0",
		"0.1.0-git20260801120000-0123456789ab": "0123456789ab",
		"1.2.1-0.20260801120000-0123456789ab+dirty": "0123456789ab",
		"1.2.0-rc.1.0.20260801120000-0123456789ab":  "0123456789ab",
		version.Unknown: "main",
		"nightly:7":     "main",
	} {
		if got := gitRef(v); got != want {
			t.Errorf("gitRef(%q) = %q, want %q", v, got, want)
		}
	}
}
