package traffic

import (
	"math/rand/v2"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

var nestedLines = []string{
	`{"log":"{\"method\":\"GET\",\"path\":\"\/a\\\\?b\u0026c\"}\n","stream":"stdout"}`,
	`[ {"jsonPayload" : {"method":"GET","path":"/\u00e9","status":4.03e2}} , {}, [], [1,true], null ]`,
	`{"httpLogs":{"log_entry":[{"commonProperties":{"startTime":{"seconds":1772452800},"customTags":{"details":null},` +
		`"tlsProperties":{"peerCertificateProperties":{"subjectAltName":[{"uri":"spiffe://a/b"}]}}},"request":{"requestMethod":1,"path":"/a"}}]}}`,
	`{"records":[{"count":"2","first":"2026-03-02T12:00:00Z","service":"a/b","allowed":true,"path":"/a"},{"count":3,"last":null,"reason":""}]}`,
}

// TestNestedScanner damages lines at random. If the scanner accepts a line, package json must produce the same entries.
func TestNestedScanner(t *testing.T) {
	const damage = "\"\\,:{}[] \t\x00\x80-.0en"
	random, accepted := rand.New(rand.NewPCG(trial.Seed(t), 2)), 0
	var s nestedScanner
	for i := range 12_000 {
		line, edits := nestedLines[i%len(nestedLines)], min(i/100, 1+random.IntN(2))
		if edits == 0 && i%3 == 0 { // damage could spell a repeated key in two ways, of which package json yields either
			line = strings.ReplaceAll(line, `"path":`, `"path":"/first","path":`)
		}
		for range edits {
			at := random.IntN(len(line))
			line = line[:at] + damage[random.IntN(len(damage)):][:random.IntN(2)] + line[at+random.IntN(2):]
		}
		v, ok := s.scan(line)
		if !ok {
			if edits == 0 {
				t.Fatalf("the scanner declined %s", line)
			}
			continue
		}
		var got, want []any
		recordingReader(&got).value(v, 1)
		recordingReader(&want).jsonValues(line, 1)
		if accepted++; !reflect.DeepEqual(got, want) {
			t.Fatalf("%q\n got %+v\nwant %+v", line, got, want)
		}
	}
	if accepted < 3000 {
		t.Errorf("the scanner accepted only %d lines", accepted)
	}
	if _, ok := s.scan(strings.Repeat("[", 2*maxDepth) + strings.Repeat("]", 2*maxDepth)); ok {
		t.Error("the scanner does not limit its recursion")
	}
}

// TestEntryStart compares entryStart with the equivalent regular expression.
func TestEntryStart(t *testing.T) {
	pattern := regexp.MustCompile(`\[\d[^\[\]"]{8,40}\] "|(\[\s*)?\{\s*"`)
	parts := []string{"[", "[2", "[2", "]", `] "`, `] "`, "{", `"`, " ", "\t", "\v", "é", "\xff", "026-03-", strings.Repeat("x", 39)}
	random := rand.New(rand.NewPCG(trial.Seed(t), 2))
	for range 50_000 {
		line := ""
		for range random.IntN(10) {
			line += parts[random.IntN(len(parts))]
		}
		want, wantJSON := -1, false
		if at := pattern.FindStringIndex(line); at != nil {
			want, wantJSON = at[0], strings.Contains(line[at[0]:at[1]], "{")
		}
		if got, isJSON := entryStart(line); got != want || isJSON != wantJSON {
			t.Fatalf("%q: got %d, %v, want %d, %v", line, got, isJSON, want, wantJSON)
		}
	}
}
