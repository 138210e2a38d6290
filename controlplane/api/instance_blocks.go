package api

import (
	"encoding/hex"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file keeps a blocked instance from getting anything new from the servers, and reports where its Block does not hold.

// openWhileBlocked lists the node methods that a blocked instance may still call. Its agent must learn of the Block, lose its
// Credentials, and keep reporting. The logins of a gateway's visitors can still end.
var openWhileBlocked = map[string]bool{
	ztv1.NodeService_Confirm_FullMethodName:          true,
	ztv1.NodeService_WatchCredentials_FullMethodName: true,
	ztv1.NodeService_ReportTraffic_FullMethodName:    true,
	ztv1.NodeService_ReportPeople_FullMethodName:     true,
	ztv1.NodeService_Leave_FullMethodName:            true,
	// The handler denies all of a blocked instance's connections, whereas an error would leave them open.
	ztv1.NodeService_EvaluateConnections_FullMethodName: true,
	edgev1.LeaseService_HoldLeases_FullMethodName:       true,
	edgev1.LoginService_EndLogin_FullMethodName:         true,
	edgev1.LoginService_SignOut_FullMethodName:          true,
	edgev1.LoginService_ReceiveLogout_FullMethodName:    true,
}

// instanceBlock returns the Block that selects an instance, which may be nil. It fails if the documents cannot be read.
func (s *Server) instanceBlock(i *logv1.Instance) (by spec.Ref, blocked bool, err error) {
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return by, false, err
	}
	by, blocked = v.Index.InstanceBlock(i.GetWorkload(), i.GetId(), s.cfg.Now())
	return by, blocked, nil
}

// checkInstanceBlock returns an error if a Block selects an instance, which may be nil.
func (s *Server) checkInstanceBlock(i *logv1.Instance) error {
	by, blocked, err := s.instanceBlock(i)
	if blocked {
		return apierr.Errorf(codes.PermissionDenied, "instance %s is blocked by %s; if it can be trusted again, run \"ztctl unblock %s\"", i.Id, by, by)
	}
	return err
}

// checkMachineBlock returns an error if a machine or pod has attested the identity of a blocked instance. Only a Block in "mesh"
// applies to the workloads of other namespaces.
func checkMachineBlock(v *view.View, workload spec.Ref, proof attest.Proof, now time.Time) error {
	for d := range v.OfKind(spec.KindBlock) {
		b, namespace := d.GetBlock(), d.Ref().Namespace
		if namespace != spec.MeshNamespace && namespace != workload.Namespace || b.GetUntil() != nil && !now.Before(b.GetUntil().AsTime()) {
			continue
		}
		for _, i := range b.GetInstances() {
			of, _ := spec.ParseRef(i.Workload, namespace) // validation has checked both fields
			if id, _ := hex.DecodeString(i.Machine); proof.SameHolder(id, of.Namespace) {
				return errAttestation("the machine is blocked by %s, as that of instance %s (%s)", d.Ref(), i.Id, proof.Holder)
			}
		}
	}
	return nil
}

// withMachines returns a request whose instances have the attested identities of their machines. The Block must carry them,
// because the state forgets an identity when its instance is deregistered.
func (s *Server) withMachines(req *ztv1.BlockRequest) (*ztv1.BlockRequest, error) {
	if len(req.Block.GetInstances()) == 0 {
		return req, nil
	}
	st := s.cfg.Log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	var stored []*ztv1.BlockedInstance
	if d, ok := v.Document(spec.Key{Kind: spec.KindBlock, Namespace: req.Namespace, Name: req.Name}); ok {
		stored = d.GetBlock().GetInstances()
	}
	req = proto.CloneOf(req)
	for _, b := range req.Block.Instances {
		ref, err := spec.ParseRef(b.Workload, req.Namespace)
		switch i := registered(st, b.Id); {
		case err != nil: // validation reports the name
		case i != nil && i.Workload != ref.String():
			return nil, apierr.Errorf(codes.InvalidArgument, "instance %s belongs to %s instead of %s", b.Id, i.Workload, ref)
		case len(i.GetEvidence()) > 0:
			b.Machine = hex.EncodeToString(i.Evidence)
		case b.Machine == "":
			if n := slices.IndexFunc(stored, func(old *ztv1.BlockedInstance) bool { return old.Id == b.Id }); n >= 0 {
				b.Machine = stored[n].Machine
			}
		}
	}
	return req, nil
}

// registered returns an enrolled or suspended instance, or nil.
func registered(st *state.State, id string) *logv1.Instance {
	i, ok := st.Instance(id)
	if !ok {
		i, _ = st.Suspended(id)
	}
	return i
}

// predatesMarks reports whether an instance, which is nil if it is unknown, may ever have had a certificate without a mark.
func (s *Server) predatesMarks(i *logv1.Instance) bool {
	since := s.cfg.Marks.Time()
	return since == nil || i.GetEnrolled().AsTime().Before(since.AsTime())
}

// remains describes what a request's Block on instances leaves valid.
func (s *Server) remains(req *ztv1.BlockRequest) (out []string) {
	st := s.cfg.Log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil || len(req.Block.GetInstances()) == 0 {
		return nil
	}
	add := func(format string, args ...any) {
		if text := fmt.Sprintf(format, args...); !slices.Contains(out, text) {
			out = append(out, text)
		}
	}
	add("JWT-SVIDs that were already issued, for up to %v; revoke their access at the services that accept them", v.Index.JWTSettings().TTL)
	add("the application's own API keys and passwords, and any usable join token on the machine; replace or revoke them")
	for _, b := range req.Block.Instances {
		ref, _ := spec.ParseRef(b.Workload, req.Namespace) // validation has checked the name
		var held []string
		for _, use := range v.Index.CredentialNeeds(ref, s.cfg.Now()) {
			held = append(held, use.Credential.String())
		}
		if held = slices.Compact(held); held != nil {
			add("the values that %s had of these Credentials: %s; replace them with \"ztctl credential set\"", ref, phrase.List(held, 10))
		}
		if v.Index.IsGateway(ref) || v.Index.NetworkOfGateway(ref) != nil {
			add("the machine's address in the DNS records and load balancers of %s, and the keys of any public certificates; remove or replace them", ref)
		}
		if len(v.Index.Trust().Bundles) > 0 {
			add("the instance's certificate in federated trust domains, until it expires; block %s there", ref)
		}
		i := registered(st, b.Id)
		if i != nil && s.proxyGap(i) != "" && len(v.Index.Externals(ref)) > 0 {
			add("any connection that %s has open directly to an external service, because %s; isolate the machine in your firewall", b.Id, s.proxyGap(i))
		}
		if callers := s.passiveCallers(st, v.Index, ref, i); callers != nil {
			add("any connection that %s has open to %s, unless its own agent ends it; isolate the machine in your firewall", phrase.List(callers, 10), b.Id)
		}
		switch {
		case i == nil:
			add("the connections that callers have open to %s and, if it was attested, its machine's identity, because it is no longer registered; "+
				"exclude the machine in the Workload's attest rules", b.Id)
		case s.predatesMarks(i):
			add("any connection that %s opened with a certificate from before the upgrade, unless its own proxy confirms the Block; "+
				"to end those, block %s for a minute", b.Id, ref)
		}
	}
	return out
}

// passiveCallers returns the workloads that may call a blocked instance, which may be nil, but would not end their connections to it.
func (s *Server) passiveCallers(st *state.State, ix *policy.Index, workload spec.Ref, i *logv1.Instance) (out []string) {
	address, err := netip.ParseAddr(state.DialAddress(i))
	if err != nil {
		return nil
	}
	told := slices.Contains(view.ProvenAddresses(i), address) || ix.IsBlockedByMesh(policy.BlockedInstance{Workload: workload, ID: i.Id})
	for _, ref := range ix.Dialers(workload) {
		for caller := range st.InstancesOf(ref.String()) {
			if caller.Id != i.Id && (!told && ref.Namespace != workload.Namespace || s.proxyGap(caller) != "") {
				out = append(out, ref.String())
				break
			}
		}
	}
	return out
}

// certificateGap returns the reason why no callee can recognize a certificate that a blocked instance may have, or "".
func (s *Server) certificateGap(st *state.State, ix *policy.Index, b policy.BlockedInstance) string {
	if w, ok := ix.Workload(b.Workload); ok && ix.Entry(w) != nil { // the host can get one even if its proxy uses none
		return "SPIRE's certificates do not name instance " + b.ID
	}
	if !s.predatesMarks(registered(st, b.ID)) {
		return ""
	}
	now := s.cfg.Now()
	last := now // when an older server may have issued a certificate
	if since := s.cfg.Marks.Time(); since != nil {
		last = since.AsTime()
	}
	if end := apply.CertificatesEnd(ix, b.Workload, s.lifetimes.Longest(st, now), last); now.Before(end) {
		return fmt.Sprintf("instance %s may have a certificate from before the upgrade until %s", b.ID, end.UTC().Format(time.RFC3339))
	}
	return ""
}

// proxyGap returns the reason why a callee cannot enforce a Block on an instance, or "" if it can or is disconnected.
func (s *Server) proxyGap(i *logv1.Instance) string {
	h, _ := s.cfg.Proxies.Status(i.Id)
	switch can := capability.FromBits(h.GetCapabilities()); {
	case i.Proxyless:
		return "a proxyless application cannot tell instances apart"
	case !i.Agent:
		return "a proxy without an agent cannot end the open connections of one instance"
	case h != nil && !can.BlocksInstances:
		return "the agent is too old to end the open connections of one instance"
	case h != nil && !can.CutsSilent:
		return "the agent cannot terminate connections on this system"
	}
	return ""
}

// instanceGaps reports, for the receipt of one revision, where its Blocks on instances do not hold.
type instanceGaps struct {
	s       *Server
	e       *apply.Effect
	byCause map[policy.BlockedInstance]string // the results of certificateGap
}

func (s *Server) newInstanceGaps(st *state.State, e *apply.Effect) instanceGaps {
	g := instanceGaps{s, e, map[policy.BlockedInstance]string{}}
	if len(e.BlockedInstances) == 0 {
		return g
	}
	v, err := s.cfg.Views.At(st)
	for _, b := range e.BlockedInstances {
		if g.byCause[b] = "this server cannot read the newest revision"; err == nil {
			g.byCause[b] = s.certificateGap(st, v.Index, b)
		}
	}
	return g
}

// mark turns a proxy's progress into a rejection if the proxy cannot enforce a Block, and reports whether it did. A
// certificate that nobody can recognize also counts against the blocked instance itself, in case it has no callees.
func (g instanceGaps) mark(p *ztv1.ProxyReceipt, i *logv1.Instance) (marked bool) {
	for _, b := range g.e.BlockedInstances {
		gap := g.byCause[b]
		if denies := g.e.Denies(i.Workload, b); denies && gap == "" && b.ID != i.Id {
			gap = g.s.proxyGap(i)
		} else if !denies && b.ID != i.Id {
			continue
		}
		if gap != "" {
			p.Nacks = append(p.Nacks, &ztv1.Nack{TypeUrl: instanceblock.NackType, Resource: b.Workload.String(), Message: gap, When: g.e.Revision.GetWhen()})
			p.State, p.EnforcedAt, marked = stateNacked, nil, true
		}
	}
	return marked
}
