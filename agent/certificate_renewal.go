package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/metrics"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// renewTimeout is the timeout for one renewal attempt. A single attempt may contact every server.
const renewTimeout = time.Minute

// The renewer method returns a Renewer that renews a certificate before it expires. A failed renewal is
// retried as soon as a server responds on a new Confirm stream, because the cause of the failure may be gone
// by then. For example, a renewal that failed because the workload was deleted can succeed once the workload
// is restored.
func (a *Agent) renewer(name string, pair *identity.KeyPair, renew func(context.Context) (*identity.KeyPair, error), attempts *metrics.Renewals) *identity.Renewer {
	log := a.log.With("certificate", name)
	retry := make(chan struct{}, 1)
	a.retryRenewals = append(a.retryRenewals, retry)
	return &identity.Renewer{
		Retry:     retry,
		NotBefore: pair.Leaf().NotBefore, NotAfter: pair.NotAfter(),
		Now: a.now, Timeout: renewTimeout,
		Renew: func(ctx context.Context) (notBefore, notAfter time.Time, err error) {
			p, err := renew(ctx)
			attempts.Count(err)
			if err != nil {
				return time.Time{}, time.Time{}, err
			}
			return p.Leaf().NotBefore, p.NotAfter(), nil
		},
		Report: func(r identity.Renewal) {
			if name == "svid" && !errors.Is(r.Err, identity.ErrExpired) { // ErrExpired would hide the cause of the failure
				a.renewalError.Store(&r.Err)
			}
			switch {
			case r.Err == nil:
				log.Info("renewed", "not_after", r.NotAfter, "next", r.Next)
			case r.Expired:
				log.Error("the certificate has ended and is not renewed", "error", r.Err, "not_after", r.NotAfter, "next", r.Next)
			default:
				log.Warn("not renewed", "error", r.Err, "not_after", r.NotAfter, "next", r.Next)
			}
		},
	}
}

// askRenewal triggers an immediate renewal of the workload certificate.
func (a *Agent) askRenewal() {
	select {
	case a.renewNow <- nil:
	default: // a renewal is already pending
	}
}

// lifetimes returns the expiration times that determine how long the instance can survive a control plane
// outage.
func (a *Agent) lifetimes() *ztv1.Lifetimes {
	in := a.instance.Load()
	leaf := in.SVID.Leaf()
	out := &ztv1.Lifetimes{
		SvidNotAfter: timestamppb.New(leaf.NotAfter), SvidRenewal: timestamppb.New(identity.RenewAt(leaf.NotBefore, leaf.NotAfter, 0)),
		NodeNotAfter: timestamppb.New(in.Node.NotAfter()),
	}
	if until := a.relay.StoredUntil(); !until.IsZero() {
		out.StoredUntil = timestamppb.New(until)
	}
	if err := a.renewalError.Load(); err != nil && *err != nil {
		out.RenewalError = (*err).Error()
	}
	return out
}

// renewSVID generates a key and requests a workload certificate for it. The same request also renews the node
// certificate if the signing root has changed or a server has asked for a replacement. The servers track
// which instances still depend on an old root, so both certificates must switch to a new root together.
func (a *Agent) renewSVID(ctx context.Context) (*identity.KeyPair, error) {
	all := a.replaceAll.Load()
	pair, err := a.renewBoth(ctx, all || a.instance.Load().HasOldRoot())
	if err == nil && !all && a.instance.Load().HasOldRoot() { // the response revealed a new signing root
		pair, err = a.renewBoth(ctx, true)
	}
	if err == nil && all {
		a.replaceAll.Store(false)
	}
	a.followRenewal(ctx, err)
	return pair, err
}

// renewBoth requests a workload certificate for a new key. If the node parameter is true, it also requests a
// node certificate for the existing node key.
func (a *Agent) renewBoth(ctx context.Context, node bool) (*identity.KeyPair, error) {
	key, err := identity.NewKey()
	if err != nil {
		return nil, err
	}
	csr, err := identity.NewCSR(key)
	if err != nil {
		return nil, err
	}
	req, nodeKey := &ztv1.RenewRequest{SvidCsr: csr}, identity.PrivateKey{}
	if node {
		nodeKey = a.instance.Load().Node.Key
		if req.NodeCsr, err = identity.NewCSR(nodeKey); err != nil {
			return nil, err
		}
	}
	if err := a.renew(ctx, req, nodeKey, key); err != nil {
		return nil, err
	}
	return a.instance.Load().SVID, nil
}

// renewNode requests a node certificate for the existing node key.
func (a *Agent) renewNode(ctx context.Context) (*identity.KeyPair, error) {
	key := a.instance.Load().Node.Key
	csr, err := identity.NewCSR(key)
	if err != nil {
		return nil, err
	}
	if err := a.renew(ctx, &ztv1.RenewRequest{NodeCsr: csr}, key, identity.PrivateKey{}); err != nil {
		return nil, err
	}
	return a.instance.Load().Node, nil
}

// The renew method sends a renewal request and activates the new certificates. If the instance is not allowed
// to renew and a new join token is available, the method re-enrolls the instance instead. Re-enrollment
// replaces both the node certificate and the workload certificate.
func (a *Agent) renew(ctx context.Context, req *ztv1.RenewRequest, nodeKey, svidKey identity.PrivateKey) error {
	a.updating.Lock()
	defer a.updating.Unlock()
	in := a.instance.Load()
	if in.Expired(a.now()) {
		return a.enrollAgain(ctx, in)
	}
	c, err := a.client(in)
	if err != nil {
		return err
	}
	if req.Pod, err = a.podToken(ctx); err != nil {
		return err
	}
	c.TLS.ServerName = identity.RenewalServerName // servers prioritize connections that use this name
	var resp *ztv1.RenewResponse
	err = c.Call(ctx, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
		resp, err = node.Renew(ctx, req)
		return err
	})
	if status.Code(err) == codes.PermissionDenied {
		if err := a.enrollAgain(ctx, in); !errors.Is(err, ErrNoToken) {
			return err
		}
	}
	if err != nil {
		return fmt.Errorf("renew: %w", err)
	}
	next := *in
	if next.Certificates, err = in.Renewed(resp.Certificates, in.Subject(), nodeKey, svidKey, a.now()); err != nil {
		return fmt.Errorf("renew: invalid server response: %w", err)
	}
	next.ServerList = in.Updated(resp)
	failpoint.Hit("agent.renew.answered")
	return a.replace(&next)
}

// The replace method installs new instance state, such as renewed certificates. It updates memory and Envoy
// before it writes to disk, so that Envoy receives a renewed certificate even if the disk is full. Once other
// goroutines are running, the caller must hold a.updating.
//
// If the files cannot be written, the older files still work after a restart, because an agent never changes its
// node key, and each certificate is saved in the same file as its key.
func (a *Agent) replace(in *datadir.Instance) error {
	a.instance.Store(in)
	a.apps.SetInstance(a.configured(in.Record).Address)
	if a.secrets != nil { // nil during the first enrollment
		if err := a.secrets.publish(in); err != nil {
			return err
		}
	}
	if a.workloadAPI != nil {
		a.workloadAPI.publish()
	}
	return a.dir.Save(in)
}

// svidLifetime returns the total validity period of the workload certificate.
func (a *Agent) svidLifetime() time.Duration {
	leaf := a.instance.Load().SVID.Leaf()
	return leaf.NotAfter.Sub(leaf.NotBefore)
}
