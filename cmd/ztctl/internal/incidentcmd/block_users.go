package incidentcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// blockedPeople determines the subjects and the name of a Block for users.
//
// A Block holds only subjects, and a blocked person's logins soon expire. A Block that was requested by email address
// is therefore named after that address, so that the same arguments still find it later. That name is its alias.
type blockedPeople struct {
	target    blockTarget
	namespace string // the default for names without a namespace
	providers []string
	names     []people.Name    // the values of --user, followed by those of --subject
	blocks    []*spec.Document // the stored Blocks for users
	known     *people.Directory
}

// blockedPerson is the person whom one argument selects.
type blockedPerson struct {
	people.Person
	name      people.Name
	namesakes []people.Person
}

// findPeople reads what the servers know about the users of a target.
func (a runner) findPeople(ctx context.Context, c *client.Client, t blockTarget) (*blockedPeople, error) {
	providers, err := a.providerNames(ctx, c)
	if err != nil {
		return nil, err
	}
	blocks, err := a.awaitDocuments(ctx, c, spec.KindBlock)
	if err != nil {
		return nil, err
	}
	p := &blockedPeople{target: t, namespace: a.Settings.Namespace, providers: providers}
	p.blocks = slices.DeleteFunc(blocks, func(d *spec.Document) bool { return d.GetBlock().GetUsers() == nil })
	parsable := slices.Clone(providers)
	for _, d := range p.blocks { // a Block can outlive its provider
		parsable = append(parsable, d.GetBlock().GetUsers().GetProvider())
	}
	for _, text := range slices.Concat(t.users, t.subjects) {
		p.names = append(p.names, people.Parse(text, parsable))
	}
	p.known = people.Load(ctx, c, p.names...)
	return p, nil
}

// choose returns the person for each argument. The args parameter is the command line, for use in hints.
func (p *blockedPeople) choose(args []string) (chosen []blockedPerson, err error) {
	for i, n := range p.names {
		b, err := p.chooseOne(n, i >= len(p.target.users), args)
		if err != nil {
			return nil, err
		}
		chosen = append(chosen, b)
	}
	return chosen, nil
}

func (p *blockedPeople) chooseOne(n people.Name, exact bool, args []string) (blockedPerson, error) {
	found, flag := p.known.Find(n), "--user"
	_, qualified := n.Literal()
	one, ok := found.One()
	switch {
	case ok && (!exact || one.Kind == people.Subject && !qualified):
		return blockedPerson{one, n, found.Others}, nil
	case exact:
		flag = "--subject"
	case len(found.Best) > 0 && (len(p.known.Gaps) == 0 || !qualified): // otherwise, an unlisted login may have this subject
		return blockedPerson{}, rejectName(n, found.Best, func(id people.ID) string { return "ztctl " + shell.Join(withSubject(args, n.Text, id)...) })
	}
	id, err := p.literal(flag, n)
	others := slices.DeleteFunc(slices.Concat(found.Best, found.Others), func(o people.Person) bool { return o.ID == id })
	return blockedPerson{p.known.Describe(id), n, others}, err
}

// checkFound returns an error if a value of --user was taken for a subject, although it may be the name of a person whose logins
// could not be read. If the logins are replicated, that is unlikely enough to matter only for an email address.
func (p *blockedPeople) checkFound(chosen []blockedPerson) error {
	for _, b := range chosen {
		if b.Kind != people.None || !slices.Contains(p.target.users, b.name.Text) {
			continue
		}
		switch isAddress := people.LooksLikeEmail(b.Subject); {
		case len(p.known.Unreachable) > 0 && (isAddress || p.known.Unreplicated):
			return missedLogins(b.name.Text, p.known.Unreachable)
		case len(p.known.Gaps) > 0 && isAddress:
			return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(fmt.Errorf("the Block may miss %q, because some logins were not checked", b.name.Text),
				subjectHint))
		}
	}
	return nil
}

// literal reads a name as a subject. The server rejects an unknown provider, and suggests a similar one.
func (p *blockedPeople) literal(flag string, n people.Name) (people.ID, error) {
	id, err := literalPerson(flag, n, p.providers)
	if provider, subject, _ := strings.Cut(n.Text, ":"); err != nil && provider != "" && subject != "" {
		return people.ID{Provider: provider, Subject: subject}, nil
	}
	return id, err
}

// explain adds the known providers to an error about a Block whose provider does not exist.
func (p *blockedPeople) explain(err error, b *ztv1.Block) error {
	if b.Users == nil || slices.Contains(p.providers, b.Users.Provider) {
		return err
	}
	return cli.WithHint(err, "%s", providersText(p.providers))
}

// withSubject returns a command line in which --subject replaces the --user flag with the given value.
func withSubject(args []string, user string, id people.ID) []string {
	for i := range args {
		for _, flag := range [][]string{{"--user", user}, {"--user=" + user}} {
			if end := min(i+len(flag), len(args)); slices.Equal(args[i:end], flag) {
				return slices.Concat(args[:i], []string{"--subject", id.String()}, args[end:])
			}
		}
	}
	return args
}

// blockOf returns the Block for some people, under the name that is derived from their subjects.
func (p *blockedPeople) blockOf(chosen []blockedPerson) (spec.Ref, *ztv1.Block, error) {
	t := p.target
	t.users, t.subjects = nil, nil
	for _, b := range chosen {
		t.users = append(t.users, b.Provider+":"+b.Subject)
	}
	return t.resolve(p.namespace)
}

// alias returns the name of a Block that the arguments select by something other than subjects. The name differs from
// that of a Block for the same text as a subject.
func (p *blockedPeople) alias(provider string) spec.Ref {
	var chosen []blockedPerson
	for _, n := range p.names {
		id, qualified := n.Literal()
		if !qualified {
			id.Provider = provider
		}
		if people.LooksLikeEmail(id.Subject) {
			id.Subject = strings.ToLower(id.Subject)
		}
		id.Subject += "\n"
		chosen = append(chosen, blockedPerson{Person: people.Person{ID: id}})
	}
	ref, _, _ := p.blockOf(chosen) // an invalid target has no name
	return ref
}

// stored returns the first Block of "ztctl block" for which a function returns true, or nil.
func (p *blockedPeople) stored(selected func(*spec.Document) bool) *spec.Document {
	if i := slices.IndexFunc(p.blocks, func(d *spec.Document) bool { return d.ByOperator() && selected(d) }); i >= 0 {
		return p.blocks[i]
	}
	return nil
}

func (p *blockedPeople) storedAs(ref spec.Ref) *spec.Document {
	return p.stored(func(d *spec.Document) bool { return d.Ref() == ref })
}

// storedAlias returns the Block that the same arguments have created under an alias, or nil.
func (p *blockedPeople) storedAlias() *spec.Document {
	return p.stored(func(d *spec.Document) bool {
		return p.target.name == "" && d.Ref() == p.alias(d.GetBlock().GetUsers().GetProvider())
	})
}

// derivedName matches the names that dnsLabel derives for users. It leaves alone the Blocks that an operator has named.
var derivedName = regexp.MustCompile(`-[0-9a-f]{8}$`)

// storedLike returns the Block with a derived name that denies the same requests as b, or nil.
func (p *blockedPeople) storedLike(ref spec.Ref, b *ztv1.Block) *spec.Document {
	same := func(d *spec.Document) bool {
		return d.Ref().Namespace == ref.Namespace && spec.DescribeBlock(d.GetBlock(), ref.Namespace) == spec.DescribeBlock(b, ref.Namespace)
	}
	if d := p.storedAs(ref); d != nil && same(d) {
		return d
	}
	return p.stored(func(d *spec.Document) bool {
		return p.target.name == "" && derivedName.MatchString(d.Ref().Name) && same(d)
	})
}

// recall returns the people of the Block that the same arguments have created earlier. It returns nil if there is no
// such Block, or if the known logins contradict it.
func (p *blockedPeople) recall() (chosen []blockedPerson) {
	d := p.storedAlias()
	if d == nil || len(p.target.subjects) > 0 {
		return nil
	}
	users := d.GetBlock().GetUsers()
	for _, subject := range users.GetSubjects() {
		chosen = append(chosen, blockedPerson{Person: p.known.Describe(people.ID{Provider: users.GetProvider(), Subject: subject})})
	}
	forgotten := false
	for _, n := range p.names {
		best := p.known.Find(n).Best
		if len(best) == 0 || !best[0].Kind.Reliable() {
			forgotten = true
		} else if len(best) > 1 || !slices.ContainsFunc(chosen, func(b blockedPerson) bool { return b.ID == best[0].ID }) {
			return nil
		}
	}
	if !forgotten {
		return nil
	}
	return chosen
}

// toBlock returns the Block to store, its name, and the people whom it blocks.
func (p *blockedPeople) toBlock(args []string) (ref spec.Ref, b *ztv1.Block, chosen []blockedPerson, err error) {
	if chosen = p.recall(); chosen == nil {
		if chosen, err = p.choose(args); err != nil {
			return ref, nil, nil, err
		}
	}
	if ref, b, err = p.blockOf(chosen); err != nil {
		return ref, nil, nil, err
	}
	if d := p.storedLike(ref, b); d != nil {
		return d.Ref(), b, chosen, nil
	}
	indirect := slices.ContainsFunc(chosen, func(b blockedPerson) bool { return !b.name.CanBe(b.ID) })
	if alias := p.alias(b.Users.Provider); indirect && p.storedAs(alias) == nil { // an address can pass to another person
		ref = alias
	}
	return ref, b, chosen, nil
}

// toUnblock returns the name of the Block that the arguments select. That Block may not exist.
func (p *blockedPeople) toUnblock(args []string) (ref spec.Ref, err error) {
	chosen, err := p.choose(args)
	if err == nil {
		var b *ztv1.Block
		if ref, b, err = p.blockOf(chosen); err != nil {
			return ref, err
		}
		known := !slices.ContainsFunc(chosen, func(b blockedPerson) bool { return b.Kind == people.None })
		if d := p.storedLike(ref, b); d != nil && (known || p.storedAlias() == nil) {
			return d.Ref(), nil
		}
	}
	if d := p.storedAlias(); d != nil && len(p.target.subjects) < len(p.names) {
		return d.Ref(), nil
	}
	switch literal := p.storedLiterally(); len(literal) {
	case 0:
		return ref, err
	case 1:
		return literal[0].Ref(), nil
	}
	return ref, errors.New("several Blocks match, so nothing was changed")
}

// storedLiterally returns the Blocks whose subjects are exactly the arguments. It needs no logins.
func (p *blockedPeople) storedLiterally() (out []*spec.Document) {
	for _, d := range p.blocks {
		var chosen []blockedPerson
		for _, n := range p.names {
			if ids := slices.DeleteFunc(blockedIDs(d), func(id people.ID) bool { return !n.CanBe(id) }); len(ids) > 0 {
				chosen = append(chosen, blockedPerson{Person: people.Person{ID: ids[0]}})
			}
		}
		if len(chosen) < len(p.names) {
			continue
		}
		if ref, b, err := p.blockOf(chosen); err == nil && p.storedLike(ref, b) == d {
			out = append(out, d)
		}
	}
	return out
}

func blockedIDs(d *spec.Document) (ids []people.ID) {
	users := d.GetBlock().GetUsers()
	for _, subject := range users.GetSubjects() {
		ids = append(ids, people.ID{Provider: users.GetProvider(), Subject: subject})
	}
	return ids
}

// listBlocks adds the stored Blocks for users to the error of an unblock command that has found none of them.
func (p *blockedPeople) listBlocks(err error) error {
	var rules []string
	for _, d := range p.blocks {
		rules = append(rules, fmt.Sprintf("%s (%s)", d.Ref(), spec.DescribeBlock(d.GetBlock(), d.Ref().Namespace)))
	}
	if len(rules) == 0 {
		return err
	}
	return cli.WithHint(err, "to remove a Block by its name, run \"ztctl unblock NAME\"; the Blocks for users are %s", phrase.List(rules, MaxListedPeople))
}

// noteOtherBlocks warns about the active Blocks that still name a person whose Block was removed.
func (a runner) noteOtherBlocks(p *blockedPeople, removed *spec.Document) {
	for _, d := range p.blocks {
		until := d.GetBlock().GetUntil()
		named := slices.ContainsFunc(blockedIDs(d), func(id people.ID) bool {
			return slices.Contains(blockedIDs(removed), id) || slices.ContainsFunc(p.names, func(n people.Name) bool { return n.CanBe(id) })
		})
		if named && d.Ref() != removed.Ref() && (until == nil || until.AsTime().After(a.Now())) {
			a.Note("warning: the Block %s still applies: %s", d.Ref(), app.Printable(spec.DescribeBlock(d.GetBlock(), d.Ref().Namespace)))
		}
	}
}

// blockedUser is the JSON form of a person whom a Block names.
type blockedUser struct {
	people.ID
	Email  string `json:"email,omitempty"`
	Known  bool   `json:"known"`
	Logins int    `json:"logins"`
}

// userBlockResponse adds the blocked people to the JSON form of a response.
type userBlockResponse struct {
	*ztv1.BlockResponse
	users     []blockedUser
	unchecked []string
}

// MarshalJSON implements json.Marshaler.
func (r userBlockResponse) MarshalJSON() ([]byte, error) {
	response, err := app.ToJSON(r.BlockResponse)
	more, err2 := json.Marshal(map[string]any{"users": r.users, "unchecked": append([]string{}, r.unchecked...)})
	if err := errors.Join(err, err2); err != nil {
		return nil, err
	}
	return slices.Concat(response[:len(response)-1], []byte(","), more[1:]), nil
}

// reportBlocked prints how many logins a Block matches, and warns if it may miss the intended person.
func (a runner) reportBlocked(known *people.Directory, chosen []blockedPerson, resp *ztv1.BlockResponse) proxywait.CommitResponse {
	if len(chosen) == 0 {
		return resp
	}
	out := userBlockResponse{BlockResponse: resp, unchecked: known.Gaps}
	for _, b := range chosen {
		a.noteNamesakes(b.name, b.namesakes)
		if id, ok := b.name.Literal(); ok && b.Kind == people.VerifiedEmail && !slices.ContainsFunc(chosen, func(o blockedPerson) bool { return o.ID == id }) {
			a.Note("if this person's bearer tokens have the address itself as their subject, also block them with --subject %s", shell.Quote(id.String()))
		}
		if slices.ContainsFunc(out.users, func(u blockedUser) bool { return u.ID == b.ID }) {
			continue
		}
		out.users = append(out.users, blockedUser{ID: b.ID, Email: b.Email, Known: b.Kind != people.None, Logins: b.Logins})
		if a.Settings.Output == "table" {
			fmt.Fprintln(a.Out, app.Printable(b.matchLine(len(known.Gaps) == 0)))
		}
		if b.Kind == people.None && b.name.Text != "" { // a person without a name comes from a stored Block
			a.warnUnknownSubject(b.ID)
		}
	}
	a.noteGaps(known)
	return out
}

func (b blockedPerson) matchLine(complete bool) string {
	line := phrase.Count(b.Logins, "login matches ", "logins match ") + b.String()
	switch {
	case b.Email != "" && b.Email != b.Subject:
		line += " (" + b.Email + ")"
	case b.name.Text == "":
		line += ", whom the same arguments have blocked before"
	case b.Kind == people.None:
		line += "; this subject is unknown, so the Block may stop nobody"
	}
	if !complete {
		line += "; some logins were not checked"
	}
	return line
}

func (a runner) warnUnknownSubject(id people.ID) {
	a.Note("warning: no known login or access request has the subject %q; the Block denies only tokens of %s with exactly this subject", id.Subject, app.Printable(id.Provider))
	if people.LooksLikeEmail(id.Subject) {
		a.Note("warning: %q looks like an email address; unless the provider uses addresses as subjects, THE PERSON IS NOT BLOCKED", id.Subject)
	}
	a.Note("to find a person's subject, run \"ztctl session list\" or \"ztctl decisions\", or look it up at the identity provider")
}
