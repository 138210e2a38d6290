package reconcile

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// retryPause is how long to wait after a failure before the next attempt.
const retryPause = 5 * time.Second

// ErrNoLeaderHeard is returned by Config.MayIssue when the server has been out of contact with the Raft
// leader for too long.
var ErrNoLeaderHeard = errors.New("this server has not heard from a Raft leader for too long")

// issueCertificate issues a workload certificate for an agentless proxy. On failure, the proxy keeps its old
// certificate until the next attempt.
func (r *Reconciler) issueCertificate(id string, p *proxy) {
	if p.hasAgent {
		return
	}
	if r.served.isBlocked(id) {
		p.renewAt = r.cfg.Now() // the first tick after the Block issues one
		return
	}
	svid, root, lifetimes, err := r.newSVID(id, p.workload, p.lifetimes.GetSvidNotAfter().AsTime())
	switch {
	case err == nil:
		p.svid, p.root, p.lifetimes, p.renewAt = svid, root, lifetimes, lifetimes.SvidRenewal.AsTime()
	case p.svid == nil && errors.Is(err, ErrNoLeaderHeard):
		p.renewAt = r.cfg.Now() // retry on the next tick, because a newly started server usually reaches the leader soon
	default:
		r.cfg.Logger.Error("certificate of a proxy not issued", "instance", id, "error", err)
		if p.lifetimes != nil {
			p.lifetimes = &ztv1.Lifetimes{SvidNotAfter: p.lifetimes.SvidNotAfter, SvidRenewal: p.lifetimes.SvidRenewal, RenewalError: err.Error()}
		}
		p.renewAt = r.cfg.Now().Add(retryPause)
	}
}

// newSVID issues a workload certificate that replaces a certificate with the given expiration time.
func (r *Reconciler) newSVID(id string, ref spec.Ref, replaced time.Time) (svid *xds.Resource, root []byte, lifetimes *ztv1.Lifetimes, err error) {
	if err := r.cfg.MayIssue(); err != nil {
		return nil, nil, nil, err
	}
	if _, ok := r.served.state.Instance(id); !ok {
		return nil, nil, nil, ErrNotEnrolled
	}
	pair, err := r.cfg.Authority.MakeInstanceSVID(
		identity.WorkloadID(r.served.state.TrustDomain(), ref.Namespace, ref.Name), id, r.served.index.Settings(ref).SVIDTTL)
	if err != nil {
		return nil, nil, nil, err
	}
	key, err := pair.Key.PEM()
	if err != nil {
		return nil, nil, nil, err
	}
	leaf := pair.Leaf()
	renewal := identity.RenewAgainAt(leaf.NotBefore, leaf.NotAfter, replaced, r.cfg.Now(), 0)
	return xds.SVID(identity.EncodePEM(pair.Chain), key.Reveal()), pair.Chain[1].AuthorityKeyId, &ztv1.Lifetimes{
		SvidNotAfter: timestamppb.New(leaf.NotAfter), SvidRenewal: timestamppb.New(renewal),
	}, nil
}

// Lifetimes returns the certificate lifetimes of the connected agentless proxies, keyed by instance ID. The
// lifetimes determine how long each proxy can survive a control plane outage.
func (r *Reconciler) Lifetimes() map[string]*ztv1.Lifetimes {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := map[string]*ztv1.Lifetimes{}
	for id, p := range r.connected {
		if p.lifetimes != nil {
			out[id] = p.lifetimes
		}
	}
	return out
}

// reissuesPerSecond is the rate at which Reissue replaces the certificates of agentless proxies. The limit
// spreads out the replacements in a large fleet.
const reissuesPerSecond = 200

// Reissue schedules early renewal of the certificates of all agentless proxies. Call it after the issuing CA
// certificate has been replaced.
func (r *Reconciler) Reissue() {
	r.mu.Lock()
	defer r.mu.Unlock()
	var proxies []*proxy
	for _, p := range r.connected {
		if !p.hasAgent {
			proxies = append(proxies, p)
		}
	}
	now, span := r.cfg.Now(), time.Second*time.Duration(len(proxies)/reissuesPerSecond)
	for _, p := range proxies {
		if at := now.Add(rand.N(span + 1)); at.Before(p.renewAt) {
			p.renewAt = at
		}
	}
}

// ByOtherRoots returns the sorted IDs of connected agentless instances whose certificate does not chain to
// the current signing root.
func (r *Reconciler) ByOtherRoots() []string {
	root := r.cfg.Authority.Intermediate().Leaf().AuthorityKeyId
	r.mu.Lock()
	defer r.mu.Unlock()
	var out []string
	for id, p := range r.connected {
		if !p.hasAgent && p.svid != nil && !bytes.Equal(p.root, root) {
			out = append(out, id)
		}
	}
	slices.Sort(out)
	return out
}
