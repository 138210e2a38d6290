package textfile

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestRead(t *testing.T) {
	for name, test := range map[string]struct{ raw, want, err string }{
		"as it is":                 {raw: "a: 1\nb: ü\n", want: "a: 1\nb: ü\n"},
		"empty":                    {},
		"byte order mark":          {raw: "\xef\xbb\xbfa: 1\n", want: "a: 1\n"},
		"Windows line ends":        {raw: "a: 1\r\nb: 2\r\n", want: "a: 1\nb: 2\n"},
		"UTF-16, little endian":    {raw: "\xff\xfea\x00\r\x00\n\x00", want: "a\n"},
		"UTF-16, big endian":       {raw: "\xfe\xff\x00a\x00\n", want: "a\n"},
		"UTF-16, without its mark": {raw: "a\x00b\x00", err: "save it as UTF-8"},
		"Latin-1":                  {raw: "zone: M\xfcnchen", err: "save it as UTF-8"},
		"too large":                {raw: strings.Repeat("a", maxSize+1), err: "larger than"},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "file")
			if err := os.WriteFile(path, []byte(test.raw), 0o600); err != nil {
				t.Fatal(err)
			}
			got, err := Read(path)
			if test.err != "" {
				if err == nil || !strings.Contains(err.Error(), test.err) || !strings.Contains(err.Error(), path) {
					t.Fatalf("error %v, want one that names the file and %q", err, test.err)
				}
				return
			}
			if err != nil || string(got) != test.want {
				t.Errorf("got %q, %v; want %q", got, err, test.want)
			}
		})
	}
	if _, err := Read(t.TempDir()); err == nil || !strings.Contains(err.Error(), "is a directory") {
		t.Errorf("a folder: %v", err)
	}
}
