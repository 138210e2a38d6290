package gatewayclient

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// TestReleasedStore reads the settings, the login, and the tunnel token that ztctl of each release saved.
func TestReleasedStore(t *testing.T) {
	for release, expires := range map[string]time.Time{
		"624cc9fd": time.Date(2026, 12, 29, 11, 3, 4, 0, time.UTC),
		"c678d4a8": time.Date(2027, 1, 4, 19, 35, 26, 0, time.UTC),
	} {
		t.Run(release, func(t *testing.T) { testReleasedStore(t, release, expires) })
	}
}

func testReleasedStore(t *testing.T, release string, expires time.Time) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	s := Store(t.TempDir())
	check(os.CopyFS(string(s), os.DirFS("testdata/"+release)))
	check(filepath.WalkDir(string(s), func(name string, _ fs.DirEntry, err error) error { return errors.Join(err, os.Chmod(name, 0o700)) }))

	settings, err := s.Settings()
	check(err)
	if diff := cmp.Diff(Settings{Gateway: "login.corp.example", CAFiles: map[string]string{"login.corp.example": "/srv/ca.pem"}}, settings); diff != "" {
		t.Errorf("the settings (-want +got):\n%s", diff)
	}
	gateway, err := ParseAddress(settings.Gateway)
	check(err)
	login, err := s.Login(gateway)
	check(err)
	// The name of the tunnel's file is a hash of the login's token, so finding the file also verifies that token.
	var tunnel Login
	check(read(s.tunnelFile(gateway, login, Target{Host: "web.shop.mesh", Port: 5432}), &tunnel))
	for port, got := range map[uint32]Login{0: login, 5432: tunnel} {
		want := Login{
			Token: got.Token, Expires: expires, Port: port,
			User: logintoken.User{Gateway: "edge/public", Provider: "corp", Subject: "id-anna", Email: "anna@corp.example", Username: "anna"},
		}
		if diff := cmp.Diff(want, got); diff != "" || !isToken(got.Token) {
			t.Errorf("the login has the token %q and these differences (-want +got):\n%s", got.Token, diff)
		}
	}
}
