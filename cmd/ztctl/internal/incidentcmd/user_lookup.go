package incidentcmd

import (
	"context"
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// MaxListedPeople limits the people that a message lists.
const MaxListedPeople = 20

// awaitDocuments lists the documents of one kind. Like a change, it keeps retrying while servers restart.
func (a runner) awaitDocuments(ctx context.Context, c *client.Client, kind string) (docs []*spec.Document, err error) {
	err = c.RetryRead(ctx, func(ctx context.Context) error {
		resp, err := a.Reader(c).Documents(ctx, &ztv1.ListDocumentsRequest{Kind: kind})
		for _, d := range resp.GetDocuments() {
			docs = append(docs, &spec.Document{Document: d.Document})
		}
		return err
	})
	return docs, a.ExplainError(err)
}

// providerNames returns the names of the IdentityProviders.
func (a runner) providerNames(ctx context.Context, c *client.Client) (names []string, err error) {
	docs, err := a.awaitDocuments(ctx, c, spec.KindIdentityProvider)
	for _, d := range docs {
		names = append(names, d.Ref().Name)
	}
	return names, err
}

// literalPerson returns the person whom a name denotes if it is a subject.
func literalPerson(flag string, n people.Name, providers []string) (people.ID, error) {
	if id, ok := n.Literal(); ok {
		return id, nil
	}
	return people.ID{}, cli.WithHint(fmt.Errorf("%s %q is invalid: it is neither a known user nor PROVIDER:SUBJECT", flag, n.Text),
		"specify an IdentityProvider and the \"sub\" claim of the user's JWTs, such as corp:248289761001; %s", providersText(providers))
}

func providersText(providers []string) string {
	if len(providers) == 0 {
		return "the mesh has no IdentityProvider"
	}
	return "the mesh has these IdentityProviders: " + phrase.List(providers, MaxListedPeople)
}

// matchText describes how a name matches some people.
func matchText(list []people.Person) string {
	var parts []string
	for _, p := range list {
		parts = append(parts, fmt.Sprintf("the %s of %s (%s)", p.Kind, p.ID, phrase.Count(p.Logins, "login", "logins")))
	}
	return phrase.List(parts, MaxListedPeople)
}

// rejectName returns the error for a name that does not identify one person. Its hints have a command for each person
// whom the name can mean. The command function returns the command that selects a subject.
func rejectName(n people.Name, matches []people.Person, command func(people.ID) string) error {
	problem := "is ambiguous"
	if len(matches) == 1 {
		problem = "does not reliably identify a person"
	}
	err := fmt.Errorf("%q %s, so nothing was changed: it is %s", n.Text, problem, app.Printable(matchText(matches)))
	hint := func(what string, id people.ID) {
		err = cli.WithHint(err, "%s, run: %s", what, command(id))
	}
	if id, ok := n.Literal(); ok {
		hint(fmt.Sprintf("if %q is somebody else's subject", id.Subject), id)
	}
	for _, p := range slices.Backward(matches[:min(len(matches), MaxListedPeople)]) { // the last hint is printed first
		hint("if you mean "+p.String(), p.ID)
	}
	return err
}

// noteNamesakes tells the operator about the people whom a name also matches, but who are not affected.
func (a runner) noteNamesakes(n people.Name, others []people.Person) {
	if len(others) > 0 {
		a.Note("warning: %q is also %s; this command does not apply to them", n.Text, app.Printable(matchText(others)))
	}
}

func (a runner) noteGaps(d *people.Directory) {
	for _, gap := range d.Gaps {
		a.Note("warning: %s", app.Printable(gap))
	}
}

const subjectHint = "look up the user's subject at the identity provider, and repeat the command with --subject PROVIDER:SUBJECT"

// missedLogins returns the error for a command that has taken effect, but could not look up a name on some servers.
func missedLogins(name string, servers []string) error {
	err := fmt.Errorf("the command may have missed %q, because these unreachable servers may have logins that no other server knows: %s",
		name, app.Printable(phrase.List(servers, len(servers))))
	return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(err, subjectHint))
}
