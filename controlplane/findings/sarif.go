package findings

import (
	"cmp"
	"encoding/json"
	"net/url"
	"regexp"
	"strings"
)

// object is a JSON object.
type object = map[string]any

// sarifLevels maps each severity to its SARIF level and to a security-severity score that GitHub displays as
// the same severity.
var sarifLevels = map[Severity]struct{ level, score string }{
	High: {"error", "8.0"}, Medium: {"warning", "5.0"}, Low: {"note", "2.0"},
}

// SARIF encodes the report as SARIF 2.1.0, including every field that GitHub code scanning requires. uriOf
// converts a file name to a URI. Accepted findings are omitted instead of being marked as suppressed, because
// GitHub ignores suppressions.
// GitHub also limits the results in one file, so a spec with thousands of grants may need --min-severity.
func (r *Report) SARIF(version string, uriOf func(file string) string) ([]byte, error) {
	rules, index := []object{}, map[string]int{}
	for i, rule := range Rules() {
		rules, index[rule.ID] = append(rules, sarifRule(rule)), i
	}
	results := []object{}
	for _, f := range r.Findings {
		if !f.Accepted {
			results = append(results, sarifResult(f, index[f.Rule], uriOf))
		}
	}
	notifications := []object{}
	for _, g := range r.NotChecked {
		notifications = append(notifications, object{"level": "warning", "message": sarifText("not checked: " + strings.Join(g.Rules, ", ") + ": " + g.Reason)})
	}
	return json.Marshal(object{
		"$schema": "https://json.schemastore.org/sarif-2.1.0.json",
		"version": "2.1.0",
		"runs": []object{{
			"tool":        object{"driver": object{"name": "ztctl audit", "version": version, "rules": rules}},
			"invocations": []object{{"executionSuccessful": true, "toolExecutionNotifications": notifications}},
			"columnKind":  "unicodeCodePoints",
			"results":     results,
		}},
	})
}

func sarifRule(r *Rule) object {
	help := r.Risk
	if len(r.References) > 0 {
		help += " See " + strings.Join(r.References, ", ") + "."
	}
	return object{
		"id":                   r.ID,
		"shortDescription":     sarifText(r.Title),
		"fullDescription":      sarifText(r.Title + ". " + r.Risk),
		"help":                 sarifText(help),
		"defaultConfiguration": object{"level": sarifLevels[r.Severity].level},
		"properties": object{
			"tags":              append([]string{"security", string(r.Area)}, r.References...),
			"security-severity": sarifLevels[r.Severity].score,
		},
	}
}

func sarifResult(f Finding, ruleIndex int, uriOf func(string) string) object {
	// GitHub requires a file for every result, so a finding without a source file gets a synthetic path that
	// names its subject.
	uri := (&url.URL{Path: "cluster/" + strings.ReplaceAll(f.Subject, " ", "/")}).String()
	if f.File != "" {
		uri = uriOf(f.File)
	}
	line, column := cmp.Or(f.Line, 1), cmp.Or(f.Column, 1)
	lines := []string{f.Subject + ": " + f.Message}
	lines = append(lines, labelled("Evidence:", f.Evidence)...)
	lines = append(lines, "Owner: "+f.Owner, "Fix: "+f.Fix.Action, "Run: "+f.Fix.Command)
	return object{
		"ruleId":    f.Rule,
		"ruleIndex": ruleIndex,
		"level":     sarifLevels[f.Severity].level,
		"message":   sarifText(strings.Join(lines, "\n")),
		"locations": []object{{
			"physicalLocation": object{
				"artifactLocation": object{"uri": uri},
				"region":           object{"startLine": line, "startColumn": column, "endLine": line, "endColumn": column + 1},
			},
			"logicalLocations": []object{{"fullyQualifiedName": f.Subject, "kind": "resource"}},
		}},
		// GitHub ignores every fingerprint except primaryLocationLineHash.
		"partialFingerprints": object{"primaryLocationLineHash": f.Fingerprint + ":1", "ztmesh/v1": f.Fingerprint},
		"properties":          object{"owner": f.Owner, "severity": f.Severity, "fix": f.Fix},
	}
}

// linkEnd matches the middle of a link of the form [text](target), with any backslashes before it.
var linkEnd = regexp.MustCompile(`(\\*)\]\(`)

// sarifText returns a message in which no text from a spec is rendered as a link. It escapes the closing
// bracket of each link, and doubles the backslashes before that bracket so that they cannot cancel the escape.
func sarifText(text string) object { return object{"text": linkEnd.ReplaceAllString(text, `$1$1\](`)} }
