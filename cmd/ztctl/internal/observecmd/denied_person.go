package observecmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxRowPeople limits the names in the USER column.
const maxRowPeople = 2

// deniedPerson implements `ztctl denied --user`. It reads the records on disk, because the servers' list of denials
// remembers only the latest users of each entry, and does not count their requests.
func (a runner) deniedPerson(ctx context.Context, c *client.Client, req *ztv1.ListDeniedRequest, o deniedOptions) error {
	since, until := o.period.Timestamps()
	found, err := resolve.FindPerson(ctx, a.App, c, &ztv1.GetPersonRequest{Name: o.user, Stale: o.stale, Since: cmp.Or(since, &timestamppb.Timestamp{})})
	if err != nil {
		return err
	}
	person := found.Person
	if o.follow {
		return a.followDenied(ctx, c, req, person)
	}
	query := &ztv1.ListDecisionsRequest{Namespace: req.Namespace, Service: req.Service, Caller: req.Caller, Provider: person.Provider, Subject: person.Subject}
	query.Since, query.Until = since, until
	denials, coverage, err := a.Reader(c).PersonDenials(ctx, query)
	if err != nil {
		return a.ExplainError(err)
	}
	hints, err := a.personHints(ctx, c, denials, found.Warnings, o.stale)
	if err != nil {
		return err
	}
	a.Found(len(denials))
	resp, linked := &ztv1.ListDeniedResponse{Unreachable: coverage.Unreachable, Outdated: coverage.Outdated, Staleness: found.Staleness}, denialRecords{}
	for i, r := range denials {
		d := &ztv1.Denial{
			Service: r.Service, Port: r.Port, Caller: cmp.Or(r.Caller, r.Source), Method: r.Method, Path: r.Path, LastPath: r.Path, Reason: r.Reason, Detail: reason.ListedDetail(r.Detail, r.Upgrade),
			Count: r.Count, First: r.First, Last: r.Last, Hints: hints[i], People: []*ztv1.PersonName{person}, Host: hostIfUnknown(r),
		}
		resp.Denied, linked[d] = append(resp.Denied, d), r
	}
	if len(denials) == 0 && person.Match == "" {
		a.Note("no record that you can read names %q; check the name", o.user)
	}
	out, err := deniedOutput(resp, nil, linked)
	if err != nil {
		return err
	}
	coverage.Unreachable, coverage.Outdated = nil, nil // printDenied notes them
	defer a.noteMissingRecords(coverage, o.period.Since)
	return a.Print(out, func() error {
		if len(denials) > 0 {
			return a.printDenied(resp, nil, linked, c.Context().TrustDomain, o.period)
		}
		a.noteMissingReports(resp)
		_, err := fmt.Fprintf(a.Out, "no denied request of %s is recorded in %s\n", app.Printable(people.Label(person)), o.period.Text(app.ShortDuration))
		return err
	})
}

// personHints also prints the warnings about the logins, except for those that have been shown.
func (a runner) personHints(ctx context.Context, c *client.Client, denials []*ztv1.DecisionRecord, shown []string, stale bool) ([][]string, error) {
	if len(denials) == 0 {
		return nil, nil
	}
	docs, ix, err := a.storedSpec(ctx, c, stale)
	if err != nil {
		return nil, err
	}
	logins, err := a.Reader(c).DeniedLogins(ctx, stale, denials...)
	if logins != nil {
		logins.Warnings = slices.DeleteFunc(logins.Warnings, func(w string) bool { return slices.Contains(shown, w) })
		resolve.NoteWarnings(a.App, logins)
	}
	return clusterread.DenialHints(ix, docs, denials, logins, a.Now()), a.ExplainError(err)
}

// onlyOf keeps the denials that list a person, and gives each the time of that person's latest request. It keeps all
// denials if the person is nil.
func onlyOf(person *ztv1.PersonName, denied []*ztv1.Denial) (out []*ztv1.Denial) {
	if person == nil {
		return denied
	}
	for _, d := range denied {
		if i := slices.IndexFunc(d.People, func(n *ztv1.PersonName) bool { return people.IDOf(n) == people.IDOf(person) }); i >= 0 {
			d.Last, d.People = d.People[i].Last, d.People[i:i+1]
			out = append(out, d)
		}
	}
	return out
}

// peopleText returns the contents of the USER column.
func peopleText(d *ztv1.Denial) string {
	var names []string
	for _, n := range d.People {
		names = append(names, people.ShortLabel(n))
	}
	return phrase.List(names, maxRowPeople)
}
