package api

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/warnings"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// ListCredentials implements AdminService.ListCredentials.
func (s *Server) ListCredentials(ctx context.Context, req *ztv1.ListCredentialsRequest) (*ztv1.ListCredentialsResponse, error) {
	if req.Namespace == "" || req.Name == "" { // ztctl polls a single Credential while it waits for the proxies
		if err := s.limits.Question(callOf(ctx).principal.Name); err != nil {
			return nil, err
		}
	}
	st, err := s.read(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	var selected []*policy.Credential
	v.Index.Credentials(func(c *policy.Credential) bool {
		if sees(c.Ref.Namespace) && (req.Namespace == "" || req.Namespace == c.Ref.Namespace) && (req.Name == "" || req.Name == c.Ref.Name) {
			selected = append(selected, c)
		}
		return true
	})
	resp := &ztv1.ListCredentialsResponse{}
	if len(selected) == 0 {
		return resp, nil
	}
	var reports credentialReports
	reports, resp.Unreachable = s.credentialReports(ctx)
	ix, _ := v.Index.WithoutExpired(s.cfg.Now())
	for _, c := range selected {
		status := s.credentialStatus(st, ix, c)
		if p := reports.sources[status.Credential]; p != nil && c.Source.Kind != spec.SourceSet {
			if p.Problem != "" && (status.Suspended || status.UnboundHosts != nil) {
				status.Problem += "; " + p.Problem
			} else {
				status.Problem = cmp.Or(p.Problem, status.Problem)
			}
			status.Hint = cmp.Or(p.Hint, status.Hint)
			status.UnrestrictedSecret = p.UnrestrictedSecret
		}
		s.addExpiration(status, st, ix, c)
		status.Holders, status.Disconnected = s.credentialHolders(st, ix, c, reports)
		for i, h := range status.Holders {
			// A proxy that calls only unbound hosts has all that it can get. An older agent reports the same for one such host.
			if status.UnboundHosts != nil && awaitsValue(h) {
				status.Holders[i] = &ztv1.CredentialHolder{Credential: h.Credential, Workload: h.Workload, Instance: h.Instance, Version: status.Version}
			}
		}
		resp.Credentials = append(resp.Credentials, status)
	}
	return resp, ctx.Err()
}

// credentialStatus describes a Credential, except for its holders.
func (s *Server) credentialStatus(st *state.State, ix *policy.Index, c *policy.Credential) *ztv1.CredentialStatus {
	status := &ztv1.CredentialStatus{Credential: c.Ref.String(), Type: c.Type, Source: c.Source.Kind, Hosts: c.Hosts}
	f := credentials.FitOf(st, ix, c.Ref)
	status.Suspended, status.UnboundHosts, status.PreviousUntil = f.Suspended, f.Unbound, s.previousUntil(st, c.Ref)
	if v := st.CredentialValue(c.Ref.String()); v.GetVersion() > 0 {
		if status.SetAt, status.SetBy = v.SetAt, v.SetBy; !f.Suspended {
			status.Version = v.Version
		}
	}
	status.Problem, status.Hint = credentials.Missing(st, ix, c)
	for _, service := range ix.CredentialServices(c.Ref) {
		status.Services = append(status.Services, service.String())
	}
	for _, user := range append(ix.CredentialUsers(c.Ref, s.cfg.Now()), ix.CredentialGateways(c.Ref)...) {
		status.Users = append(status.Users, user.String())
	}
	return status
}

// addExpiration adds the expiration of a Credential's value to its status. A problem with the source stays visible,
// because it may be the reason why the value is not replaced.
func (s *Server) addExpiration(status *ztv1.CredentialStatus, st *state.State, ix *policy.Index, c *policy.Credential) {
	if s.cfg.Credentials == nil {
		return
	}
	e := s.cfg.Credentials.Keyring.Expiration(st, ix, c)
	if !e.At.IsZero() {
		status.ExpiresAt = timestamppb.New(e.At)
	}
	w := warnings.ValueExpiration(ix, c, e, s.cfg.Now())
	if w == nil {
		return
	}
	if status.Problem != "" {
		w.Message += "; " + status.Problem
	}
	status.Problem, status.Hint = w.Message, strings.Trim(w.Hint+"; "+status.Hint, "; ")
}

// credentialReports holds what the servers know about credentials beyond the replicated state.
type credentialReports struct {
	holders map[[2]string]*ztv1.CredentialHolder // by Credential and instance
	sources map[string]*ztv1.CredentialStatus    // by Credential
}

// credentialReports merges the reports of all servers. It also returns the servers that did not respond.
func (s *Server) credentialReports(ctx context.Context) (credentialReports, []string) {
	r := credentialReports{map[[2]string]*ztv1.CredentialHolder{}, map[string]*ztv1.CredentialStatus{}}
	if s.cfg.Credentials == nil {
		return r, nil
	}
	answers, unreachable := s.cfg.Credentials.Peers(ctx)
	for _, a := range append(answers, s.localCredentialReports()) {
		for _, h := range a.Holders {
			// Two servers list an agent that has just moved from one to the other.
			if key := [2]string{h.Credential, h.Instance}; h.Version >= r.holders[key].GetVersion() {
				r.holders[key] = h
			}
		}
		for _, p := range a.Sources {
			r.sources[p.Credential] = p
		}
	}
	return r, unreachable
}

// instancesNeeding returns the registered instances whose proxies need a value, sorted by workload and ID.
func (s *Server) instancesNeeding(st *state.State, ix *policy.Index, c *policy.Credential) (out []*logv1.Instance) {
	workloads := ix.CredentialHolders(c.Ref, s.cfg.Now())
	if c.Type == spec.CredentialCertificate {
		workloads = ix.CredentialGateways(c.Ref)
	}
	for _, workload := range workloads {
		out = slices.AppendSeq(out, st.InstancesOf(workload.String()))
	}
	return slices.DeleteFunc(out, func(i *logv1.Instance) bool {
		_, blocked := ix.InstanceBlock(i.Workload, i.Id, s.cfg.Now())
		return blocked || i.Proxyless
	})
}

// credentialHolders returns the state of each instance that needs a value, sorted by workload and ID.
func (s *Server) credentialHolders(st *state.State, ix *policy.Index, c *policy.Credential, r credentialReports) (connected, disconnected []*ztv1.CredentialHolder) {
	credential := c.Ref.String()
	for _, i := range s.instancesNeeding(st, ix, c) {
		if h := r.holders[[2]string{credential, i.Id}]; h != nil {
			connected = append(connected, h)
			continue
		}
		silent := &ztv1.CredentialHolder{Credential: credential, Workload: i.Workload, Instance: i.Id, Unconfirmed: true}
		if held, _ := s.cfg.Proxies.Status(i.Id); held.GetProxy().GetConnected() {
			connected = append(connected, silent)
		} else {
			disconnected = append(disconnected, silent)
		}
	}
	return connected, disconnected
}

// laggingHolders returns the instances that may still use a value of one of the Credentials, although that value is erased
// or suspended. An instance whose state is unknown counts only if that happened at or after the given time. The result also
// has the instances that report that they have yet to receive a value whose suspension has ended.
func (s *Server) laggingHolders(ctx context.Context, refs []spec.Ref, since time.Time) (out []*ztv1.CredentialHolder, err error) {
	if len(refs) == 0 {
		return nil, nil
	}
	st := s.cfg.Log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	ix, _ := v.Index.WithoutExpired(s.cfg.Now())
	reports := sync.OnceValues(func() (credentialReports, []string) { return s.credentialReports(ctx) })
	for _, ref := range refs {
		c, exists := ix.Credential(ref)
		value, usable := st.CredentialValue(ref.String()), credentials.Usable(st, ix, ref) != nil
		// While a service has an unbound host, a proxy without a value may never get one.
		if !exists || usable && (value.GetSuspendedAt() == nil || len(credentials.UnboundCalls(st, ix, ref)) > 0) {
			continue
		}
		erased := value.GetErased() != "" && !value.GetSetAt().AsTime().Before(since) || !value.GetSuspendedAt().AsTime().Before(since)
		r, _ := reports()
		for _, h := range slices.Concat(s.credentialHolders(st, ix, c, r)) {
			if usable && awaitsValue(h) || !usable && (h.Version > 0 || h.Unconfirmed && erased) {
				out = append(out, h)
			}
		}
	}
	return out, ctx.Err()
}

// awaitingHolders returns the connected agents whose proxies have yet to receive a value that their workload needs. A proxy without
// an agent gets the values as part of its configuration.
func (s *Server) awaitingHolders(ctx context.Context, needs map[spec.Ref][]policy.CredentialUse) (out []*ztv1.CredentialHolder) {
	if len(needs) == 0 || s.cfg.Credentials == nil {
		return nil
	}
	st := s.cfg.Log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil // this server sends no values for such a state
	}
	ix, _ := v.Index.WithoutExpired(s.cfg.Now())
	reports := sync.OnceValues(func() (credentialReports, []string) { return s.credentialReports(ctx) })
	for workload, uses := range needs {
		current := ix.CredentialNeeds(workload, s.cfg.Now())
		for _, use := range uses {
			if !slices.Contains(current, use) || !credentials.Sends(st, ix, use) || len(credentials.UnboundCalls(st, ix, use.Credential)) > 0 {
				continue // see laggingHolders for the last condition
			}
			r, _ := reports()
			for i := range st.InstancesOf(workload.String()) {
				held, _ := s.cfg.Proxies.Status(i.Id)
				h := r.holders[[2]string{use.Credential.String(), i.Id}]
				if _, blocked := ix.InstanceBlock(i.Workload, i.Id, time.Time{}); blocked {
					continue // it gets no values
				}
				if i.Agent && !i.Proxyless && held.GetProxy().GetConnected() && (h == nil || awaitsValue(h) || h.Version == 0 && pinnedtext.CredentialNotSent(h.Problem)) {
					out = append(out, &ztv1.CredentialHolder{Credential: use.Credential.String(), Workload: i.Workload, Instance: i.Id})
				}
			}
		}
	}
	return out
}

// awaitsValue reports whether a proxy has no value, and no problem that would keep it from using one.
func awaitsValue(h *ztv1.CredentialHolder) bool {
	return h.Version == 0 && !h.Unconfirmed && (h.Problem == "" || pinnedtext.NoCredentialValue(h.Problem))
}

// ListCredentialHolders implements PeerService.ListCredentialHolders.
func (s *Server) ListCredentialHolders(context.Context, *ztv1.ListCredentialHoldersRequest) (*ztv1.ListCredentialHoldersResponse, error) {
	return s.localCredentialReports(), nil
}

func (s *Server) localCredentialReports() *ztv1.ListCredentialHoldersResponse {
	c := s.cfg.Credentials
	return &ztv1.ListCredentialHoldersResponse{Holders: slices.Concat(c.Feeds.Holders(), c.Direct()), Sources: c.Sources.Problems()}
}
