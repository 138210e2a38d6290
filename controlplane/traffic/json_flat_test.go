package traffic

import (
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// recordingReader returns a reader that appends its entries and error messages to a list.
func recordingReader(results *[]any) *reader {
	return &reader{
		each:       func(e Entry, _ int) error { *results = append(*results, e); return nil },
		unreadable: func(_ int, cause error) { *results = append(*results, cause.Error()) },
	}
}

// checkAgainstJSON reports whether s accepts a line. If it does, package json must produce the same result.
func checkAgainstJSON(t *testing.T, s *flatScanner, line string) bool {
	t.Helper()
	var fields flatFields
	if !s.scan(line, &fields) {
		return false
	}
	var got, want []any
	recordingReader(&got).add(1)(fields.line().entry())
	recordingReader(&want).jsonValues(line, 1)
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("%q\n got %+v\nwant %+v", line, got, want)
	}
	return true
}

var flatLines = map[string]bool{ // whether the scanner accepts the line
	`{"log":"ztmesh.access.http","listener":"in/http","method":"GET","path":"/a","status":200,"ended":null,"matched":"grant:a/b"}`: true,
	`{"Request_Method" : "GET", "uri": "/b", "path": " /a ", "ts": 1772452800.5, "sampled": false}`:                                true,
	`{"method":"GET","path":"-","uri":"/a\"\\\u00e9\ud800\/"}`:                                                                     true,
	"{\"m\\u0065thod\":\"GET\",\"path\":\"/caf\u00e9/\xff\"}":                                                                      true,
	`{"log":"ztmesh.access.tcp","upstream":"svc/a/b/c"}`:                                                                           true,

	`{"method":"GET","path":"/a","path":"/b"}`:      false,
	`{"method":"GET","path":"/a","PATH":null}`:      false,
	`{"method":"GET","path":"/a","x":{"y":1}}`:      false,
	`{"method":"GET","path":"/a","count":1}`:        false,
	`{"method":"GET","path":"/a","x":01}`:           false,
	`{"method":"GET","path":"/a","x":1e999}`:        false,
	`{"method":"GET","path":"/a",}`:                 false,
	`{"method":"GET","path":"/a"}{"path":"/b"}`:     false,
	`{"method":"GET","path":"/a`:                    false,
	`{"method":"GET","path":"/\x"}`:                 false,
	`{"log":"a line","path":"/var/log/envoy"}`:      false,
	"{\"method\":\"GET\",\"path\":\"/a\tbcdefgh\"}": false,
	"\ufeff{\"method\":\"GET\",\"path\":\"/a\"}":    false,
	"{\"method\":\"GET\",\"path\":\"/a\"}\r\n":      false,
}

func TestFlatScanner(t *testing.T) {
	var s flatScanner
	for line, want := range flatLines {
		if got := checkAgainstJSON(t, &s, line); got != want {
			t.Errorf("%q: accepted = %v, want %v", line, got, want)
		}
	}
}

// TestFlatScannerOnRandomLines reads random objects, some of them damaged, with one scanner.
func TestFlatScannerOnRandomLines(t *testing.T) {
	keys := []string{"count", "first", "common_properties", "message", "other", "Start-Time", `p\u0061th`, ""}
	for _, names := range fieldNames {
		keys = append(keys, names...)
	}
	values := []string{
		`"GET"`, `"/a/long/path"`, `"-"`, `""`, `" x "`, `"\u00a0"`, `"a\"b\\"`, "\"\xc3\"", `"2026-03-02T12:00:00Z"`, `"spiffe://a/b"`, `"10.0.0.1:80"`,
		`"ztmesh.access.tcp"`, `"in/http"`, `"svc/a/b/c"`, `"grant:a/b"`, `0`, `-0`, `403`, `4.03e2`, `1772452800123456789`, `null`, `true`, `[]`,
	}
	const damage = "\"\\,:{}[] \t\r\x00\x1f\x7f\x80-+.0e"
	random, accepted := rand.New(rand.NewPCG(trial.Seed(t), 2)), 0
	pick := func(list []string) string { return list[random.IntN(len(list))] }
	var s flatScanner
	for range 20_000 {
		members := []string{`"method":"GET"`, `"uri":"/a"`}[:random.IntN(3)]
		for range random.IntN(6) {
			members = append(members, `"`+pick(keys)+`":`+pick(values))
		}
		random.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
		line := []byte("{" + strings.Join(members, pick([]string{",", " , "})) + "}")
		if random.IntN(3) == 0 {
			line[random.IntN(len(line))] = damage[random.IntN(len(damage))]
		}
		if checkAgainstJSON(t, &s, string(line)) {
			accepted++
		}
	}
	if accepted < 5000 {
		t.Errorf("the scanner accepted only %d lines", accepted)
	}
}

func FuzzFlatScanner(f *testing.F) {
	for line := range flatLines {
		f.Add(`{"method":"GET","path":"/a"}`, line)
	}
	f.Fuzz(func(t *testing.T, previous, line string) {
		var s flatScanner
		checkAgainstJSON(t, &s, previous)
		checkAgainstJSON(t, &s, line)
	})
}
