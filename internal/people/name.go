// Package people determines which person an operator means by a name.
//
// Policy identifies a person only by provider and subject, but the product also displays email addresses and user
// names. People can choose some of those themselves, so a name never counts while a more trustworthy kind of name has
// the same text. Otherwise, one person could divert or prevent another person's Block.
package people

import (
	"net/url"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

// auditPrefix starts the names of people in the audit log, whose subjects are percent-encoded. See state.Who.
const auditPrefix = "user:"

// ID identifies a person.
type ID struct {
	Provider string `json:"provider"`
	Subject  string `json:"subject"`
}

// String returns a form that is safe to print, and that Parse reads back as the same ID.
func (id ID) String() string {
	if strings.ContainsFunc(id.Subject, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return auditPrefix + id.Provider + "/" + url.PathEscape(id.Subject)
	}
	return id.Provider + ":" + id.Subject
}

// Name is a text that refers to a person.
type Name struct {
	Text string
	// Readings holds the possible meanings of the text, the most literal first. The Subject of a reading can also be an
	// email address or a user name. An empty Provider stands for any provider.
	Readings []ID
}

// Parse reads every form in which the product displays a person: PROVIDER:NAME, PROVIDER/NAME, NAME, the audit log's
// "user:PROVIDER/SUBJECT (NAME)", and each of these as a JSON string. Subjects can contain any separator, so a prefix
// counts as a provider only if it is one of the given providers.
//
// The last readings ignore surrounding spaces, and then a final remark in parentheses, as in "corp:7 (ann@corp.example)".
func Parse(text string, providers []string) Name {
	n, trimmed := Name{Text: text}, strings.TrimSpace(text)
	n.read(text, providers)
	n.read(trimmed, providers)
	if at := strings.LastIndex(trimmed, " ("); at > 0 && strings.HasSuffix(trimmed, ")") {
		n.read(strings.TrimSpace(trimmed[:at]), providers)
	}
	return n
}

// The read method adds the readings of a text.
func (n *Name) read(text string, providers []string) {
	forms := []string{text}
	for _, quoted := range []string{text, `"` + text + `"`} {
		if plain, err := strconv.Unquote(quoted); err == nil && quoted[0] == '"' {
			forms = append(forms, plain)
		}
	}
	for _, form := range forms {
		for _, id := range qualified(form) {
			if slices.Contains(providers, id.Provider) {
				n.add(id)
			}
		}
	}
	for _, form := range forms {
		n.add(ID{Subject: form})
	}
}

// qualified returns the readings of a text that starts with a provider.
func qualified(text string) (out []ID) {
	if id, ok := Split(text); ok {
		out = append(out, id)
	}
	for _, prefix := range []string{auditPrefix, "user "} { // the description of a Block has the second prefix
		rest, prefixed := strings.CutPrefix(text, prefix)
		id, ok := Split(rest)
		if !prefixed || !ok {
			continue
		}
		if prefix == auditPrefix {
			escaped, _, _ := strings.Cut(id.Subject, " (")
			id.Subject, _ = url.PathUnescape(escaped) // an invalid encoding yields no reading
		}
		out = append(out, id)
	}
	return out
}

// Split reads PROVIDER:SUBJECT or PROVIDER/SUBJECT. The name of a provider contains neither separator. If the text has
// no separator, Split returns it as the provider, along with false.
func Split(text string) (ID, bool) {
	at := strings.IndexAny(text, ":/")
	if at < 0 {
		return ID{Provider: text}, false
	}
	return ID{Provider: text[:at], Subject: text[at+1:]}, true
}

// Exact returns a Name with only one reading.
func Exact(id ID) Name { return Name{Text: id.String(), Readings: []ID{id}} }

func (n *Name) add(id ID) {
	if id.Subject != "" && !slices.Contains(n.Readings, id) {
		n.Readings = append(n.Readings, id)
	}
}

// Literal returns the person that the name denotes if it is a subject. It returns false if the name has no provider.
func (n Name) Literal() (ID, bool) {
	if len(n.Readings) == 0 {
		return ID{}, false
	}
	return n.Readings[0], n.Readings[0].Provider != ""
}

// CanBe reports whether the name can be read as the subject of a person.
func (n Name) CanBe(id ID) bool {
	return slices.Contains(n.Readings, id) || slices.Contains(n.Readings, ID{Subject: id.Subject})
}

// LooksLikeEmail reports whether a text has the form of an email address.
func LooksLikeEmail(text string) bool {
	at := strings.LastIndexByte(text, '@')
	return at > 0 && at < len(text)-1
}
