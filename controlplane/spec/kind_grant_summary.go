package spec

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The summary method states every field that decides whom a grant admits, so that two grants that admit different
// callers never read the same. The conditions have the same words as in the results of policy.WhoCan.
func (grantKind) summary(d *Document, now time.Time) string {
	g := d.GetGrant()
	var words []string
	if g.GetMode() == "shadow" {
		words = append(words, "(shadow)")
	}
	words = slices.Concat(words, callerWords(g.GetFrom()), []string{"->"}, targetWords(g.GetTo()), conditionWords(g.GetWhen()), expiryWords(g.GetUntil(), now))
	if r := g.GetOnRequest(); r != nil {
		longest := cmp.Or(r.GetMaxDuration().AsDuration(), DefaultAccessDuration)
		words = append(words, "(on request) for at most", FormatDuration(longest), "if approved by", describeUsers(r.GetApprovers()))
	}
	if g.GetLearn() {
		words = append(words, "(learning)")
	}
	if a := g.GetApproval(); a != nil {
		words = append(words, "(for "+distinctList(g.GetFrom().GetUsers().GetSubjects())+", approved by "+a.GetApprover()+")")
	}
	return strings.Join(words, " ")
}

// callerWords summarizes the callers of a grant.
func callerWords(from *ztv1.Caller) []string {
	var words []string
	switch {
	case len(from.GetNamespaces()) > 0:
		words = append(words, "namespaces "+distinctList(from.GetNamespaces()))
	case len(from.GetSegments()) > 0:
		words = append(words, "segments "+distinctList(from.GetSegments()))
	case len(from.GetGateways()) > 0:
		words = append(words, "gateways "+distinctList(from.GetGateways()))
	case from.GetAnyWorkload():
		words = append(words, "any workload")
	default:
		words = append(words, distinctList(slices.Concat(from.GetWorkloads(), from.GetSpiffeIds())))
	}
	if from.GetAnonymous() {
		words = append(words, "for anyone")
	}
	if u := from.GetUsers(); u != nil {
		words = append(words, "for", describeUsers(u))
	}
	return words
}

// describeUsers returns a phrase such as "users of corp with groups sre or admins".
func describeUsers(u *ztv1.Users) string {
	var claims []string
	add := func(name string, values []string) {
		if len(values) > 0 {
			claims = append(claims, name+" "+alternatives(values))
		}
	}
	add("sub", u.GetSubjects())
	for _, name := range sortedKeys(u.GetClaims()) {
		add(name, u.GetClaims()[name].GetValues())
	}
	add("acr", u.GetAcr())
	add("amr", u.GetAmr())
	text := "users of " + u.GetProvider()
	if claims != nil {
		text += " with " + strings.Join(claims, " and ")
	}
	if age := u.GetMaxAge(); age != nil {
		text += " who logged in within " + FormatDuration(age.AsDuration())
	}
	return text
}

// targetWords summarizes the services and requests that a grant allows.
func targetWords(to *ztv1.Target) []string {
	var words []string
	switch {
	case len(to.GetNamespaces()) > 0:
		words = append(words, "namespaces "+distinctList(to.GetNamespaces()))
	case to.GetAllServices():
		words = append(words, "all services")
	default:
		words = append(words, distinctList(to.GetServices()))
	}
	for _, list := range [][]string{to.GetPorts(), to.GetMethods(), slices.Concat(to.GetPaths(), to.GetUserPaths()), to.GetUpgrades()} {
		if len(list) > 0 {
			words = append(words, distinctList(list))
		}
	}
	return append(words, DescribeExcept(to.GetExcept(), distinctList)...)
}

// DescribeExcept returns the words that describe a grant's except list, such as "except DELETE or PUT
// /roles". It returns nil for an empty list. The callback formats a list of methods or paths.
func DescribeExcept(list []*ztv1.Except, join func([]string) string) []string {
	var words []string
	before := "except"
	for _, e := range list {
		words = append(words, before, strings.TrimSpace(join(e.GetMethods())+" "+join(e.GetPaths())))
		before = "or"
	}
	return words
}

// conditionWords summarizes the conditions of a grant. It returns nil if the grant has none.
func conditionWords(w *ztv1.When) []string {
	var conditions, windows []string
	for _, name := range sortedKeys(w.GetHeaders()) {
		conditions = append(conditions, "header "+name+" is "+alternatives(w.GetHeaders()[name].GetValues()))
	}
	for _, x := range w.GetWindows() {
		windows = append(windows, strings.TrimSpace(x.GetStart()+"-"+x.GetEnd()+" "+strings.Join(x.GetDays(), ","))+" "+x.GetZone())
	}
	if windows != nil {
		conditions = append(conditions, "within "+joinDistinct(windows, " or "))
	}
	if len(w.GetSourceCidrs()) > 0 {
		conditions = append(conditions, "from "+distinctList(w.GetSourceCidrs()))
	}
	if cel := w.GetCel(); cel != "" {
		text := []rune(strings.Join(strings.Fields(cel), " "))
		if len(text) > maxSummaryCEL {
			text = append(text[:maxSummaryCEL], []rune("..."+digest(cel))...)
		}
		conditions = append(conditions, "cel ("+string(text)+")")
	}
	if conditions == nil {
		return nil
	}
	return []string{"if " + strings.Join(conditions, " and ")}
}

// A summary shows at most this many items of a list, and this many characters of a CEL expression.
const maxSummaryItems, maxSummaryCEL = 6, 120

// distinctList is like shortList, but different lists have different results.
func distinctList(list []string) string { return joinDistinct(list, ",") }

// alternatives joins values with "or". It quotes the values that could be mistaken for the summary's own words.
func alternatives(values []string) string {
	values = slices.Clone(values)
	for i, v := range values {
		if v == "" || strings.ContainsFunc(v, func(r rune) bool { return r == ' ' || r == '"' || !unicode.IsPrint(r) }) {
			values[i] = strconv.Quote(v)
		}
	}
	return joinDistinct(values, " or ")
}

// joinDistinct joins the first items of a list. It replaces the other items with their number and their digest.
func joinDistinct(list []string, separator string) string {
	if len(list) <= maxSummaryItems {
		return strings.Join(list, separator)
	}
	rest := list[maxSummaryItems:]
	return fmt.Sprintf("%s%s+%d%s", strings.Join(list[:maxSummaryItems], separator), separator, len(rest), digest(strings.Join(rest, "\n")))
}

// digest identifies text that a summary omits.
func digest(text string) string {
	sum := sha256.Sum256([]byte(text))
	return fmt.Sprintf("#%x", sum[:3])
}
