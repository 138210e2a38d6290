package reason_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// TestParse also pins the texts, which stored records contain.
func TestParse(t *testing.T) {
	for _, tt := range []struct{ built, text, kind, name string }{
		{reason.ByGrant("shop/a"), "grant:shop/a", reason.Grant, "shop/a"},
		{reason.ByException("shop/a"), "exception:shop/a", reason.Exception, "shop/a"},
		{reason.ByBlock("shop/a"), "block:shop/a", reason.Block, "shop/a"},
		{reason.ByAuthorizer("shop/a"), "external:shop/a", reason.External, "shop/a"},
		{reason.ByStatus(503), "status:503", reason.Status, "503"},
		{reason.Prefix(reason.Grant), "grant:", reason.Grant, ""},
		{reason.Block, "block", reason.Block, ""},
		{reason.Default, "default", reason.Default, ""},
	} {
		got := reason.Parse(tt.text)
		if want := (reason.Reason{Kind: tt.kind, Name: tt.name}); tt.built != tt.text || got != want {
			t.Errorf("built %q and parsed %+v, want %q and %+v", tt.built, got, tt.text, want)
		}
		if own, other := got.NameIf(tt.kind), got.NameIf(reason.Token); own != tt.name || other != "" {
			t.Errorf("%s: got the name %q for its kind and %q for another, want %q and none", tt.text, own, other, tt.name)
		}
	}
}
