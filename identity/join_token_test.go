package identity_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/identity"
)

func TestToken(t *testing.T) {
	pin := identity.PinOf(newCluster(t, trustDomain).root.Certificate())
	token, err := identity.NewToken(pin)
	if err != nil {
		t.Fatal(err)
	}
	text := token.Reveal()
	got, err := identity.ParseToken(text)
	if err != nil || got.ID != token.ID || got.Pin != pin || got.Reveal() != text {
		t.Errorf("the token was parsed as %v, %v", got, err)
	}
	if !bytes.Equal(got.Hash(), token.Hash()) || len(token.Hash()) != 32 {
		t.Error("the hash differs after the token was parsed")
	}
	other, err := identity.NewToken(pin)
	if err != nil {
		t.Fatal(err)
	}
	if other.ID == token.ID || bytes.Equal(other.Hash(), token.Hash()) {
		t.Error("two new tokens have the same id or secret")
	}
	if want := "zt1." + token.ID + ".[redacted]"; fmt.Sprint(token) != want {
		t.Errorf("the token prints as %v, want %s", token, want)
	}
	if _, err := identity.NewToken(identity.Pin{}); !errors.Is(err, identity.ErrNoTrust) {
		t.Errorf("a token without a pin: got %v, want ErrNoTrust", err)
	}
}

func TestParseTokenIsStrict(t *testing.T) {
	token, err := identity.NewToken(identity.PinOf(newCluster(t, trustDomain).root.Certificate()))
	if err != nil {
		t.Fatal(err)
	}
	s := token.Reveal()
	p := strings.Split(s, ".")
	bad := []string{
		"", ".", "...", s + ".", s + "\n", " " + s, "zt2" + s[3:], "ZT1" + s[3:], strings.ToUpper(s),
		strings.Join(p[:3], "."), s + ".00", strings.Join([]string{p[0], p[1] + "00", p[2], p[3]}, "."),
		strings.Join([]string{p[0], "", p[2], p[3]}, "."), strings.Join([]string{p[0], p[1], "", p[3]}, "."),
		strings.Join([]string{p[0], p[1], p[2][2:], p[3]}, "."), strings.Join([]string{p[0], p[1], p[2], strings.Repeat("0", 64)}, "."),
	}
	for i := range s {
		bad = append(bad, s[:i]+"g"+s[i+1:], s[:i]+s[i+1:])
	}
	for _, b := range bad {
		_, err := identity.ParseToken(b)
		if !errors.Is(err, identity.ErrToken) {
			t.Errorf("%q: got %v, want ErrToken", b, err)
		}
		if err != nil && strings.Contains(err.Error(), p[2][:16]) {
			t.Errorf("the error contains the secret: %v", err)
		}
	}
}

func FuzzParseToken(f *testing.F) {
	f.Add("zt1.0011223344556677." + strings.Repeat("ab", 32) + "." + strings.Repeat("cd", 32))
	f.Fuzz(func(t *testing.T, s string) {
		if token, err := identity.ParseToken(s); err == nil && token.Reveal() != s {
			t.Fatalf("the token %q was parsed, but reveals %q", s, token.Reveal())
		}
	})
}

// TestReadToken checks that join tokens can be read from standard input and from files saved on Windows. A
// token passed as the file name must be rejected and must not appear in the error.
func TestReadToken(t *testing.T) {
	text := "zt1.0123456789abcdef." + strings.Repeat("1", 64) + "." + strings.Repeat("2", 64)
	dir := t.TempDir()
	file := func(name, content string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	for name, path := range map[string]string{"file": file("a", text+"\n"), "Windows": file("b", "\ufeff"+text+" \r\n"), "stdin": "-"} {
		if got, err := identity.ReadToken(t.Context(), path, strings.NewReader(text)); err != nil || got.Reveal() != text {
			t.Errorf("%s: %v", name, err)
		}
	}
	for path, want := range map[string]string{
		text:                           "got a token instead of a file name",
		file("c", text[:90]):           "c: not a join token",
		file("d", ""):                  "d: not a join token",
		filepath.Join(dir, "not-here"): "no such file",
	} {
		if _, err := identity.ReadToken(t.Context(), path, nil); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), text[:40]) {
			t.Errorf("error %v, want %q and no secret", err, want)
		}
	}
	pipe := filepath.Join(dir, "pipe")
	if err := syscall.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := identity.ReadToken(ended, pipe, nil); !errors.Is(err, context.Canceled) {
		t.Errorf("a pipe without a writer: got %v, want Canceled", err)
	}
}
