package rolloutcmd

import (
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// Size limits, in bytes, that keep a plan within GitHub's limit of 65,536 characters per comment.
const (
	maxRequestsSection = 12_000
	maxEffectsSection  = 5_000
	maxListSection     = 3_000
	maxWarningsSection = 2_000
	maxPublished       = 2_500 // per set of requests
	maxInlineCode      = 1_000
	maxValues          = 800 // per list of methods, paths or other values
)

const listsAll = "run `ztctl plan` for the full list"

// planMarkdown formats a plan as a pull request comment for a reviewer who is unfamiliar with the spec.
func planMarkdown(p *planOutput) string {
	var b strings.Builder
	fmt.Fprintf(&b, "## ztmesh plan: %s\n\n", planHeadline(p))
	if broken := p.Assertions.Broken; len(broken) > 0 {
		b.WriteString("### This change cannot be applied\n\nIt breaks these tests in the spec:\n\n")
		writeList(&b, broken, maxListSection, inlineCode)
	}
	if len(p.Erased) > 0 {
		b.WriteString("### Erases secrets\n\nNo rollback restores an erased secret.\n\n")
		writeList(&b, p.Erased, maxListSection, func(w plan.Warning) string { return w.Code + ": " + inlineCode(w.Message) })
	}
	if len(p.Suspended) > 0 {
		b.WriteString("### Withholds secrets\n\n")
		writeList(&b, p.Suspended, maxListSection, func(w plan.Warning) string { return w.Code + ": " + inlineCode(w.Message) + " " + inlineCode(w.Hint) })
	}
	if len(p.Taken) > 0 {
		b.WriteString("### Takes namespaces from a Kubernetes cluster\n\n")
		writeList(&b, p.Taken, maxListSection, func(w plan.Warning) string { return w.Code + ": " + inlineCode(w.Message) + " " + w.Hint })
	}
	if len(p.Empty) > 0 {
		b.WriteString("### Backends without a ready instance\n\n")
		writeList(&b, p.Empty, maxWarningsSection, func(w plan.Warning) string { return w.Code + ": " + inlineCode(w.Message) + " " + inlineCode(w.Hint) })
	}
	if len(p.Ended) > 0 {
		b.WriteString("### Ends open connections\n\n")
		writeList(&b, p.Ended, maxWarningsSection, func(w plan.Warning) string { return w.Code + ": " + inlineCode(w.Message) })
	}
	asIs := func(line string) string { return line }
	if lines := p.RemovedAssertionLines(inlineCode); lines != nil {
		b.WriteString("### Removes tests\n\nA removed test no longer stops this change or later changes.\n\n")
		writeList(&b, lines, maxListSection, asIs)
	}
	if lines := p.LiftedLines(inlineCode); lines != nil {
		b.WriteString("### Lifts egress restrictions\n\n")
		writeList(&b, lines, maxListSection, asIs)
	}
	if len(p.Allowed) > 0 {
		b.WriteString("### Becomes allowed\n\nThese requests are denied today.\n\n")
		writeList(&b, p.Allowed, maxRequestsSection, func(r plan.Requests) string {
			return requestsMarkdown(r, "can now", "may now be able to", "allowed by", "was denied by")
		})
	}
	if len(p.Denied) > 0 {
		b.WriteString("### Becomes denied\n\nThese requests are allowed today. After this change, they will fail.\n\n")
		writeList(&b, p.Denied, maxRequestsSection, func(r plan.Requests) string {
			return requestsMarkdown(r, "can no longer", "may no longer be able to", "was allowed by", "denied by")
		})
	}
	omitted := p.OmittedLines(inlineCode)
	for _, line := range omitted {
		b.WriteString(line + "\n\n")
	}
	if len(p.Allowed)+len(p.Denied)+len(omitted) == 0 {
		b.WriteString("Every request gets the same verdict before and after this change.\n\n")
	} else {
		b.WriteString("All other requests get the same verdict as today. In paths, `*` matches one segment, `**` matches " +
			"everything below the path, and `{name}` matches the value of the user's claim with that name. \"May\" " +
			"means that the verdict also depends on an expression or on something outside the spec.\n\n")
	}
	if p.ExposesPaths() {
		b.WriteString("**A changed rewrite lets clients reach other paths of a backend.** The warnings about routes list them.\n\n")
	}
	if lines := p.RerouteLines(inlineCode); lines != nil {
		b.WriteString("### Goes to another destination\n\n")
		writeList(&b, lines, maxEffectsSection, asIs)
	}
	if lines := p.EdgeLines(inlineCode); lines != nil {
		b.WriteString("### Routes and listeners\n\n")
		writeList(&b, lines, maxListSection, asIs)
	}
	if lines := p.ServiceRouteLines(inlineCode); lines != nil {
		b.WriteString("### Routes between services\n\n")
		writeList(&b, lines, maxWarningsSection, asIs)
	}
	if lines := p.RouteWarningLines(inlineCode); lines != nil {
		b.WriteString("### Warnings about routes\n\n")
		writeList(&b, lines, maxWarningsSection, asIs)
	}
	if lines := p.LoginWarningLines(inlineCode); lines != nil {
		b.WriteString("### Warnings about existing logins\n\n")
		writeList(&b, lines, maxWarningsSection, asIs)
	}
	if p.ProtectionWarnings != nil {
		b.WriteString("### Warnings about paths and client addresses\n\n")
		writeList(&b, p.ProtectionWarnings, maxWarningsSection, inlineCode)
	}
	if lines := p.CredentialLines(inlineCode); lines != nil {
		b.WriteString("### Credentials\n\n")
		writeList(&b, lines, maxListSection, asIs)
	}
	if lines := p.trustLines(); lines != nil {
		b.WriteString("### Changes to whom the mesh trusts\n\nThese fields control who can obtain an " +
			"identity, who administers the mesh, or where requests are sent. The request lists " +
			"do not show these effects, so review the fields in the diff.\n\n")
		writeList(&b, lines, maxListSection, inlineCode)
	}
	if p.Replay != nil {
		p.Replay.writeMarkdown(&b)
	}
	if len(p.Uncalled) > 0 {
		b.WriteString("### Services that lose their last caller\n\n")
		writeList(&b, p.Uncalled, maxListSection, inlineCode)
	}
	if len(p.LeftBehind) > 0 {
		fmt.Fprintf(&b, "**Not in the files, but still active:** namespace %s. To remove a namespace, run `ztctl apply --empty NAMESPACE`.\n\n", inlineCode(app.ListSome(p.LeftBehind)))
	}
	fmt.Fprintf(&b, "**Tests of the spec:** %s. **Proxies:** %s.\n\n", p.assertionsText(), p.proxiesText(inlineCode))
	writeList(&b, slices.Concat(p.Assertions.Warnings, p.Assertions.Notes), maxListSection, func(failure string) string { return "warning: " + inlineCode(failure) })
	if len(p.Documents) > 0 {
		fmt.Fprintf(&b, "<details><summary>%s</summary>\n\n", phrase.Count(len(p.Documents), "document changes", "documents change"))
		writeList(&b, p.Documents, maxListSection, func(d plan.Document) string {
			return fmt.Sprintf("%s %s %s", d.Action, d.Kind, inlineCode(d.Namespace+"/"+d.Name))
		})
		b.WriteString("</details>\n")
	}
	return b.String()
}

func planHeadline(p *planOutput) string {
	sets := func(n int) string { return phrase.Count(n, "kind of request", "kinds of requests") }
	and := func(verdicts string) string {
		return strings.Join(append([]string{verdicts}, p.otherEffects()...), ", ")
	}
	switch allowed, denied := len(p.Allowed), len(p.Denied); {
	case allowed > 0 && denied > 0:
		return and(fmt.Sprintf("allows %s, denies %d", sets(allowed), denied))
	case allowed > 0:
		return and("allows " + sets(allowed))
	case denied > 0:
		return and("denies " + sets(denied))
	case p.otherEffects() != nil:
		return strings.Join(p.otherEffects(), ", ")
	case p.trustLines() != nil:
		return "changes whom the mesh trusts, but changes no verdict"
	}
	return "changes no verdict"
}

// writeList writes items as a Markdown list of at most limit bytes, followed by the number of omitted items.
func writeList[T any](b *strings.Builder, items []T, limit int, text func(T) string) {
	for i, item := range items {
		line := "- " + text(item) + "\n"
		if limit -= len(line); limit < 0 {
			fmt.Fprintf(b, "- **%d more are not shown here**; %s.\n", len(items)-i, listsAll)
			break
		}
		b.WriteString(line)
	}
	if len(items) > 0 {
		b.WriteString("\n")
	}
}

func requestsMarkdown(r plan.Requests, can, may, by, blockedBy string) string {
	if r.May {
		can = may
	}
	called := fmt.Sprintf("%s (port %s)", inlineCode(r.Service), inlineCode(r.Port))
	if r.Public != nil {
		called = inlineCode(r.Destination())
	}
	words, _ := r.ShortWords(maxValues)
	lines := []string{fmt.Sprintf("%s **%s** call %s: %s", inlineCode(app.ListSome(r.Words.Callers)), can, called, inlineCode(words.Requests))}
	if r.Anonymous {
		lines = append(lines, "**anonymous:** this includes everyone who can reach the gateway, without a login")
	}
	if r.OnRequest {
		lines = append(lines, "**on request:** each user needs an approval")
	}
	for _, b := range r.Blocks[:min(len(r.Blocks), app.MaxNamed)] {
		lines = append(lines, "**"+blockedBy+"** "+b.Text(inlineCode))
	}
	if more := len(r.Blocks) - app.MaxNamed; more > 0 {
		lines = append(lines, "and "+phrase.Count(more, "more Block", "more Blocks")+"; "+listsAll)
	}
	lines = append(lines, restrictionsMarkdown(r)...)
	lines = append(lines, fmt.Sprintf("%s %s; for example %s", by, inlineCode(app.ListSome(r.By)), inlineCode(witnessText(r.Witness))))
	if note := r.PublishedNote(); note != "" {
		lines = append(lines, note)
	}
	return strings.Join(append(lines, publishedMarkdown(r.Published)...), "\n  - ")
}

// publishedMarkdown returns a list item for each set of public requests that fits.
func publishedMarkdown(sets []plan.Requests) (items []string) {
	size := 0
	for i, r := range sets {
		words, _ := r.ShortWords(maxValues)
		lines := slices.Concat([]string{"**published as** " + inlineCode(words.Requests)}, restrictionsMarkdown(r), []string{"for example " + inlineCode(witnessText(r.Witness))})
		item := strings.Join(lines, "\n    - ")
		if size += len(item); size > maxPublished {
			return append(items, fmt.Sprintf("**%s not shown here**; %s", phrase.Count(len(sets)-i, "published set is", "published sets are"), listsAll))
		}
		items = append(items, item)
	}
	return items
}

// restrictionsMarkdown returns the lines for the conditions and the exceptions of a set.
func restrictionsMarkdown(r plan.Requests) (lines []string) {
	var omitted int
	r.Words, omitted = r.ShortWords(maxValues)
	for _, c := range r.Words.Conditions {
		lines = append(lines, "only if "+inlineCode(c))
	}
	for _, x := range r.Words.Exceptions[:min(len(r.Words.Exceptions), app.MaxNamed)] {
		lines = append(lines, "except "+inlineCode(x))
	}
	if more := len(r.Words.Exceptions) - app.MaxNamed; more > 0 {
		lines = append(lines, "and "+phrase.Count(more, "more exception", "more exceptions")+"; "+listsAll)
	}
	if r.Overlaps {
		lines = append(lines, "may overlap with other entries for this port")
	}
	if omitted > 0 {
		lines = append(lines, fmt.Sprintf("**%s not shown here**; %s", phrase.Count(omitted, "more value is", "more values are"), listsAll))
	}
	return slices.Concat(lines, r.Public.Lines(inlineCode), r.Moved.Lines(inlineCode))
}

// inlineCode formats text from the spec as Markdown inline code, so that the text cannot inject formatting,
// links or @-mentions into a pull request comment. Long text is truncated, at a word boundary if possible,
// and followed by the number of omitted characters.
func inlineCode(text string) string {
	note := ""
	if text = app.Printable(text); len(text) > maxInlineCode {
		shown := strings.ToValidUTF8(text[:maxInlineCode], "")
		if i := strings.LastIndexByte(shown, ' '); i > 0 {
			shown = shown[:i+1]
		}
		missing := utf8.RuneCountInString(text[len(shown):])
		text, note = shown+"…", fmt.Sprintf(" (%s not shown here)", phrase.Count(missing, "more character is", "more characters are"))
	}
	fence := "`"
	for strings.Contains(text, fence) {
		fence += "`"
	}
	if fence != "`" {
		text = " " + text + " "
	}
	return fence + text + fence + note
}

// otherEffects returns the parts of a plan's headline that follow the numbers of changed verdicts.
func (p *planOutput) otherEffects() (out []string) {
	if removed := p.Assertions.Removed; slices.ContainsFunc(removed, func(r plan.RemovedAssertion) bool { return r.Whole }) {
		out = append(out, "removes an Assertion")
	} else if len(removed) > 0 {
		out = append(out, "removes tests from an Assertion")
	}
	if slices.ContainsFunc(p.Allowed, func(r plan.Requests) bool { return r.Anonymous }) {
		out = append(out, "opens anonymous access")
	}
	if p.ExposesPaths() {
		out = append(out, "exposes other paths of a backend")
	}
	if slices.ContainsFunc(p.Edge, func(c plan.EdgeChange) bool { return c.Part == plan.PartHost && c.Action == "add" }) {
		out = append(out, "publishes a host")
	} else if len(p.Edge) > 0 {
		out = append(out, "changes routes or listeners")
	}
	if slices.ContainsFunc(p.ServiceRoutes, func(c plan.ServiceRouteChange) bool { return !c.OnlyWeights }) {
		out = append(out, "changes routes between services")
	} else if len(p.ServiceRoutes) > 0 {
		out = append(out, "shifts the weights of a route")
	}
	if len(p.Lifted) > 0 {
		out = append(out, "lifts an egress restriction")
	}
	if len(p.Rerouted) > 0 {
		out = append(out, "sends calls to another destination")
	}
	if slices.ContainsFunc(p.Credentials, func(c plan.CredentialChange) bool { return len(c.Gained)+len(c.NewHolders) > 0 }) {
		out = append(out, "extends the use of a credential")
	}
	if len(p.Erased) > 0 {
		out = append(out, "erases a secret")
	}
	if len(p.Suspended) > 0 {
		out = append(out, "withholds a secret")
	}
	if slices.ContainsFunc(p.Empty, func(w plan.Warning) bool { return failsRequests(w.Code) }) {
		out = append(out, "sends requests to a backend without instances")
	}
	if len(p.Ended) > 0 {
		out = append(out, "ends open connections")
	}
	if len(p.Taken) > 0 {
		out = append(out, "takes namespaces from a cluster")
	}
	return out
}
