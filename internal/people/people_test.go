package people_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/people"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

var providers = []string{"corp", "partner"}

// TestDisplayedForms checks that each form selects its own subject, although all the other subjects are known too.
func TestDisplayedForms(t *testing.T) {
	subjects := []string{"4711", "a:b", "repo:x/y:ref", "auth0|7", "https://id.example/7", "Ann@corp.example", `CORP\ann`, `a"b`, "a b (c)", "a b", " 4711", "50%", "a\u202eb"}
	d := &people.Directory{}
	for _, s := range subjects {
		d.Logins = append(d.Logins, &ztv1.Session{Provider: "corp", Subject: s}, &ztv1.Session{Provider: "corp", Subject: "namesake of " + s, Email: s, Username: s})
	}
	for _, s := range subjects {
		want := people.ID{Provider: "corp", Subject: s}
		for _, text := range []string{
			s, "corp:" + s, "corp/" + s, "user corp:" + s, want.String(), fmt.Sprintf("%q", s), fmt.Sprintf("%q", "corp:"+s), strings.Trim(fmt.Sprintf("%q", s), `"`),
			state.Who(&logv1.Person{Provider: "corp", Subject: s}), state.Who(&logv1.Person{Provider: "corp", Subject: s, Name: "a name"}),
		} {
			if got, ok := d.Find(people.Parse(text, providers)).One(); !ok || got.ID != want || got.Logins != 1 {
				t.Errorf("Find(%q) = %+v, %v; want %v with 1 login", text, got, ok, want)
			}
		}
		if got, _ := people.Parse(want.String(), providers).Literal(); got != want || strings.ContainsRune(want.String(), '\u202e') {
			t.Errorf("Parse(%q).Literal() = %#v, want %#v from printable text", want.String(), got, want)
		}
	}
}

func TestFind(t *testing.T) {
	d := &people.Directory{
		Logins: []*ztv1.Session{
			{Provider: "corp", Subject: "1", Email: "kim@corp.example", Username: "kim", ProviderSubject: "sub-1"},
			{Provider: "corp", Subject: "1"},
			{Provider: "corp", Subject: "1", Ended: true},
			{Provider: "corp", Subject: "2", UnverifiedEmail: "kim@corp.example", Username: "kim@corp.example"},
			{Provider: "corp", Subject: "3", Email: "\u212aim@corp.example"},
			{Provider: "corp", Subject: "4", Email: "team@corp.example"},
			{Provider: "corp", Subject: "5", Email: "Team@corp.example"},
			{Provider: "corp", Subject: "6", UnverifiedEmail: "new@corp.example", Username: "requester"},
			{Provider: "corp", Subject: "gone", Email: "gone@corp.example", Ended: true},
			{Provider: "corp", Subject: "corp:1"},
			{Provider: "corp", Subject: "corp:7"},
			{Provider: "partner", Subject: "1"},
			{Provider: "partner", Subject: "corp:8"},
			{Provider: "partner", Subject: "corp:kim@corp.example"},
		},
		Requests: []*ztv1.AccessRequest{{Provider: "corp", Subject: "requester", Name: "req@corp.example"}},
	}
	for text, want := range map[string]string{
		"corp:1":                    "corp:1 by subject with 2",
		"partner/1":                 "partner:1 by subject with 1",
		"1":                         "refused corp:1 partner:1",
		"corp:KIM@corp.example":     "corp:1 by verified email address with 2",
		"corp:kim@corp.example":     "corp:1 by verified email address with 2",
		"kim@corp.example":          "corp:1 by verified email address with 2",
		"partner:kim@corp.example":  "unknown",
		"corp:sub-1":                "corp:1 by sub claim with 2",
		"corp:kim":                  "refused corp:1",
		"corp:team@corp.example":    "refused corp:4 corp:5",
		"corp:new@corp.example":     "refused corp:6",
		"gone@corp.example":         "corp:gone by verified email address with 0",
		"corp:requester":            "corp:requester by subject with 0",
		"corp:req@corp.example":     "refused corp:requester",
		"corp:1 (kim@corp.example)": "corp:1 by subject with 2",
		" corp:1\n":                 "corp:1 by subject with 2",
		" kim@corp.example ":        "corp:1 by verified email address with 2",
		"corp:9 (kim@corp.example)": "unknown",
		"corp:GONE":                 "unknown",
		"corp:7":                    "corp:corp:7 by subject with 1",
		"corp:8":                    "refused partner:corp:8",
		"":                          "unknown",
	} {
		found, got := d.Find(people.Parse(text, providers)), "unknown"
		if p, ok := found.One(); ok {
			got = fmt.Sprintf("%s by %s with %d", p.ID, p.Kind, p.Logins)
		} else if len(found.Best) > 0 {
			got = "refused"
			for p := range slices.Values(found.Best) {
				got += " " + p.String()
			}
		}
		if got != want {
			t.Errorf("Find(%q): got %s, want %s", text, got, want)
		}
	}
}
