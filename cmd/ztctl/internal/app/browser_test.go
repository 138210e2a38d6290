package app

import (
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestBrowserCommands(t *testing.T) {
	const url = "https://login.corp.example/?a=%25s&b"
	for _, c := range []struct {
		system string
		env    map[string]string
		want   [][]string
	}{
		{"linux", nil, nil},
		{"linux", map[string]string{"WAYLAND_DISPLAY": "wayland-0"}, [][]string{{"xdg-open", url}}},
		{"darwin", nil, [][]string{{"open", url}}},
		{"windows", nil, [][]string{{"rundll32", "url.dll,FileProtocolHandler", url}}},
		{"linux", map[string]string{"BROWSER": "one --tab=%s --new:two --private"}, [][]string{{"one", "--tab=" + url, "--new"}, {"two", "--private", url}}},
	} {
		var got [][]string
		for _, words := range browserCommands(c.system, func(name string) string { return c.env[name] }) {
			got = append(got, withURL(words, url))
		}
		if diff := cmp.Diff(c.want, got); diff != "" {
			t.Errorf("%s with %v (-want +got):\n%s", c.system, c.env, diff)
		}
	}
}
