package console

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/explain"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// denial is a denied request, together with everything that the servers know about it.
type denial struct {
	record *ztv1.DecisionRecord
	listed *ztv1.Denial            // nil if the request was found by its ID, or is no longer listed
	user   *ztv1.GetPersonResponse // nil if the request had no user, or the servers cannot look up people
}

// ExplainDenial implements ConsoleService.ExplainDenial.
func (v *views) ExplainDenial(ctx context.Context, req *consolev1.ExplainDenialRequest) (*consolev1.ExplainDenialResponse, error) {
	s, err := v.state(ctx)
	if err != nil {
		return nil, err
	}
	// The spec's version is part of the name, because the servers' hints depend on it.
	d, err := cached(ctx, v, fmt.Sprint("denial ", s.version, req), liveAge, func(ctx context.Context) (denial, error) {
		var d denial
		var err error
		if req.Id != "" {
			d, err = v.denialByID(ctx, req.Id)
		} else {
			d, err = v.denialByFields(ctx, s, req)
		}
		if err == nil {
			d.user, err = v.deniedLogin(ctx, s, d.record)
		}
		return d, err
	})
	if err != nil {
		return nil, err
	}
	r := d.record
	resp := &consolev1.ExplainDenialResponse{Record: r, Summary: s.summaryOf(r), Check: s.checkOf(r), Staleness: s.staleness}
	switch {
	case r.Caller == "":
		v.explainNonMeshCaller(s, d, resp)
	case d.listed != nil && d.listed.Service == "" && d.listed.Detail != "": // the dialed address selects no service
		resp.Notes = slices.Clone(d.listed.Hints)
	default:
		v.explainCaller(s, d, resp)
	}
	if d.listed == nil && req.Id == "" {
		// Anyone can write a link to this view, so the fix must not look like the response to a real request.
		resp.Notes = append(resp.Notes, "the servers do not list this denial, so the explanation relies only on the link; check that the request is real before you allow it")
	}
	return resp, nil
}

func (v *views) denialByID(ctx context.Context, id string) (denial, error) {
	query, all := &ztv1.ListDecisionsRequest{Id: strings.ToLower(strings.TrimSpace(id))}, func(*ztv1.DecisionRecord) bool { return true }
	found, err := v.newestRecords(ctx, query, 1, all)
	if query.People = true; err == nil && len(found.Records) == 0 { // the records of people are kept for longer
		found, err = v.newestRecords(ctx, query, 1, all)
	}
	if err != nil {
		return denial{}, err
	}
	if len(found.Records) == 0 {
		return denial{}, notFound("a record arrives within a few seconds of its request; if it does not, repeat the request to get a new ID",
			"no decision record that you can read has the ID %q", id)
	}
	return denial{record: found.Records[0]}, nil
}

// deniedLogin looks up the user of a denial. The page polls, and the lookup searches the records, so it is cached for longer.
func (v *views) deniedLogin(ctx context.Context, s state, r *ztv1.DecisionRecord) (*ztv1.GetPersonResponse, error) {
	name := fmt.Sprintf("login %s %q %q %q", s.version, r.Provider, r.Subject, clusterread.DecisionID(r))
	return cached(ctx, v, name, listAge, func(ctx context.Context) (*ztv1.GetPersonResponse, error) {
		return v.reader.DeniedLogins(ctx, false, r)
	})
}

// denialByFields finds an entry in the list of denials, and the entry's latest decision record. Only the record
// has the user and the source address. If there is no record, denialByFields derives one from the entry.
func (v *views) denialByFields(ctx context.Context, s state, req *consolev1.ExplainDenialRequest) (denial, error) {
	if req.Caller == "" || req.Service+req.Host == "" {
		return denial{}, invalid("select a denial from the list", "a denial needs a caller, and a service or a host")
	}
	list, err := v.api.ListDenied(ctx, &ztv1.ListDeniedRequest{Caller: req.Caller, Service: req.Service})
	if err != nil {
		return denial{}, err
	}
	entry := &ztv1.Denial{
		Caller: req.Caller, Service: req.Service, Port: req.Port, Host: req.Host, Method: req.Method, Reason: req.Reason,
		LastPath: cmp.Or(req.LastPath, req.Path), Last: timestamppb.Now(),
	}
	var d denial
	// The entry's path changes to a pattern when a second path joins the entry, and a link may be older than that.
	if i := slices.IndexFunc(list.Denied, func(d *ztv1.Denial) bool {
		return d.Port == req.Port && d.Host == req.Host && d.Method == req.Method && d.Reason == req.Reason &&
			(d.Path == req.Path || d.Path != d.LastPath && policy.PathOf(d.Path).Matches(req.Path))
	}); i >= 0 {
		entry, d.listed = list.Denied[i], list.Denied[i]
	}
	d.record = s.recordOf(entry)
	if d.listed == nil || d.record.Caller == "" {
		return d, nil
	}
	query := &ztv1.ListDecisionsRequest{
		Caller: entry.Caller, Verdict: ztv1.Verdict_VERDICT_DENIED, Since: timestamppb.New(entry.Last.AsTime().Add(-time.Minute)),
		Until: timestamppb.New(entry.Last.AsTime().Add(time.Minute)),
	}
	i := slices.IndexFunc(entry.People, func(n *ztv1.PersonName) bool { return n.Provider == req.Provider && n.Subject == req.Subject })
	if i >= 0 {
		last := entry.People[i].Last.AsTime()
		query.Provider, query.Subject, query.Since, query.Until = req.Provider, req.Subject, timestamppb.New(last.Add(-time.Minute)), timestamppb.New(last.Add(time.Minute))
	}
	found, err := v.newestRecords(ctx, query, 1, func(r *ztv1.DecisionRecord) bool {
		samePath := r.Path == entry.LastPath || i >= 0 && policy.PathOf(entry.Path).Matches(r.Path)
		return r.Service == entry.Service && r.Port == entry.Port && r.Method == entry.Method && samePath && r.Reason == entry.Reason
	})
	if err == nil && len(found.Records) > 0 { // the derived record is a sufficient fallback
		d.record = found.Records[0]
		if len(entry.People) < 2 { // otherwise, the entry also counts the requests of other people
			d.record.First, d.record.Last, d.record.Count = entry.First, entry.Last, entry.Count
		}
	}
	return d, nil
}

// recordOf converts an entry in the list of denials to a decision record.
func (s *snapshot) recordOf(d *ztv1.Denial) *ztv1.DecisionRecord {
	r := &ztv1.DecisionRecord{
		First: d.First, Last: d.Last, Count: d.Count, Service: d.Service, Port: d.Port, Host: d.Host, Caller: d.Caller,
		Method: d.Method, Path: d.LastPath, Reason: d.Reason, Detail: d.Detail, ByCaller: d.Host != "",
	}
	if _, err := netip.ParseAddr(d.Caller); err == nil {
		r.Caller, r.Source, r.Plaintext = "", d.Caller, true
	}
	if d.Reason == policy.ReasonHost {
		r.Host = d.Detail
	} else if d.Detail == reason.WebSocket {
		r.Upgrade = d.Detail
	}
	ref, _ := spec.ParseRef(d.Service, "")
	r.Tcp = d.Method == "" && slices.ContainsFunc(s.portsOf(ref), func(p *consolev1.ServicePort) bool {
		return p.Protocol == policy.TCP && (p.Name == d.Port || p.Name == "")
	})
	return r
}

// explainCaller explains the denial of a caller that has an identity.
func (v *views) explainCaller(s state, d denial, resp *consolev1.ExplainDenialResponse) {
	r, ids := d.record, ""
	if d.listed != nil && d.listed.Path != d.listed.LastPath {
		// The entry counts requests for several IDs, so a grant for the last ID would not end the denials.
		ids = d.listed.Path
		resp.Notes = append(resp.Notes, "the denied paths differ only in their IDs, so this explanation covers all of "+ids)
	}
	var x explain.Explanation
	if d.user == nil {
		x = explain.DenialsIn(s.index, s.docs, r, ids, r.Last.AsTime(), time.Now())
	} else {
		person := explain.PersonIn(d.user, clusterread.DecisionID(r))
		x = explain.PersonDenialsIn(s.index, s.docs, r, person, ids, r.Last.AsTime(), time.Now())
		resp.Person, resp.Claims, resp.Notes = d.user.Person, person.Login.GetClaims(), append(resp.Notes, d.user.Warnings...)
	}
	for _, m := range x.Missing {
		resp.Missing = append(resp.Missing, m.String())
	}
	resp.AllowedNow = x.AllowedNow
	var conflicts []string
	for _, note := range x.Notes {
		if conflict, ok := strings.CutPrefix(note, explain.NoteInvalid); ok {
			conflicts = append(conflicts, conflict)
		} else {
			resp.Notes = append(resp.Notes, note)
		}
	}
	for _, g := range x.Nearest {
		near := &consolev1.NearGrant{Grant: g.Grant}
		for _, f := range g.Failed {
			near.Failed = append(near.Failed, &consolev1.FailedField{Field: f.Field, Reason: f.Reason, Change: f.Change, Unknown: f.Unknown})
		}
		resp.Nearest = append(resp.Nearest, near)
	}
	if x.Grant != "" {
		resp.Fix = v.addition(spec.KindGrant, x.Grant, conflicts)
	}
}

// explainNonMeshCaller explains the denial of a caller that has no identity, which no grant can allow.
func (v *views) explainNonMeshCaller(s state, d denial, resp *consolev1.ExplainDenialResponse) {
	r := policy.Request{Plaintext: true, Port: d.record.Port, Method: d.record.Method, Path: d.record.Path, Time: time.Now()}
	r.Service, _ = spec.ParseRef(d.record.Service, "")
	r.Source, _ = netip.ParseAddr(d.record.Source)
	hints, allowed := s.index.RemedyOutside(r)
	if len(d.listed.GetHints()) > 0 {
		hints = d.listed.Hints // the servers also know which instances have the caller's address
	}
	resp.AllowedNow = allowed
	for _, hint := range hints {
		if exception := parseDocument(hint); exception != nil {
			resp.Fix = v.proposal(s, exception)
		} else {
			resp.Notes = append(resp.Notes, hint)
		}
	}
}

// nameOfCaller returns the caller of a record in the form that ztctl commands accept.
func (s *snapshot) nameOfCaller(r *ztv1.DecisionRecord) string {
	if ref, ok := s.index.WorkloadOf(r.Caller); ok {
		return ref.String()
	}
	return cmp.Or(r.Caller, r.Source)
}

// summaryOf returns a sentence that states why a request was denied.
func (s *snapshot) summaryOf(r *ztv1.DecisionRecord) string {
	caller, service := s.nameOfCaller(r), cmp.Or(r.Service, r.Host)
	switch why := reason.Parse(r.Reason); {
	case why.Kind == reason.Block && why.Name == "":
		return fmt.Sprintf("A Block denied the call from %s to %s.", caller, service)
	case why.Kind == reason.Block:
		return fmt.Sprintf("The Block %s denied the call from %s to %s.", why.Name, caller, service)
	case why.Kind == reason.External:
		return fmt.Sprintf("The external authorizer of %s denied the request or did not respond.", service)
	case why.Kind == reason.CrossSite:
		return fmt.Sprintf("The gateway %s denied a request for %s that came from another site and carried a login.", caller, service)
	case why.Kind == reason.Token && r.ByCaller && s.access.gateways[caller]:
		return fmt.Sprintf("The gateway %s denied a request for %s that had neither a valid login nor a valid bearer token.", caller, service)
	case why.Kind == reason.Token:
		return fmt.Sprintf("The proxy of %s rejected the request's JWT.", service)
	case why.Kind == reason.Form:
		return fmt.Sprintf("The request is ambiguous, or does not fit this port of %s.", service)
	case why.Kind == reason.Host:
		return fmt.Sprintf("This port of %s does not accept the request's Host header.", service)
	case why.Kind == reason.NotAccepted:
		return fmt.Sprintf("%s has not accepted the external service for %s, which belongs to another namespace.", caller, service)
	case why.Kind == reason.Transport || r.Caller == "":
		return fmt.Sprintf("%s called %s without a certificate that the mesh accepts.", caller, service)
	case r.Service == "":
		return fmt.Sprintf("%s called %s, which is not a service that it can reach.", caller, service)
	}
	// A proxy's gate denies a blocked caller's connection without naming the Block.
	ref, _ := spec.ParseRef(r.Service, "")
	switch blocks, all := s.blocksOn(nil, pair{caller, service}); {
	case all && r.Method == "" && s.index.HasGrant(ref, r.Port, r.Caller):
		return fmt.Sprintf("The Block %s denies all connections from %s to %s.", blocks[0].Name, caller, service)
	case r.ByCaller:
		return fmt.Sprintf("No grant allowed this call from %s to %s, so the caller's own proxy denied it.", caller, service)
	}
	return fmt.Sprintf("No grant allowed this call from %s to %s, so the service's proxy denied it.", caller, service)
}

// checkOf returns the access check for a record's request, or nil if the request has no such form.
func (s *snapshot) checkOf(r *ztv1.DecisionRecord) *consolev1.CheckAccessRequest {
	service := r.Service
	if r.Port != "" && r.Port != spec.ExternalPort {
		service += ":" + r.Port
	}
	c := &consolev1.CheckAccessRequest{Question: "can", Caller: s.nameOfCaller(r), Request: r.Method + " " + service + " " + r.Path}
	if r.Tcp {
		c.Request = "TCP " + service
	}
	if r.Caller == "" {
		c.Question = "why"
	}
	if r.Provider != "" {
		c.User = &ztv1.User{Provider: r.Provider, Subject: r.Subject}
	}
	if _, err := spec.ParseRequest(c.Request, ""); err != nil || !isText(c.Request) {
		return nil
	}
	return c
}
