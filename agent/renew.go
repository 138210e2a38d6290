package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// renewTimeout limits one attempt, in which every server may be called.
const renewTimeout = time.Minute

// renewer returns what keeps a certificate from expiring. It retries a failed renewal as soon
// as a server talks to this instance again, because its workload may be back.
func (a *Agent) renewer(name string, pair *identity.KeyPair, renew func(context.Context) (*identity.KeyPair, error)) *identity.Renewer {
	log := a.log.With("certificate", name)
	retry := make(chan struct{}, 1)
	a.retryRenewals = append(a.retryRenewals, retry)
	return &identity.Renewer{
		Retry:     retry,
		NotBefore: pair.Leaf().NotBefore, NotAfter: pair.NotAfter(),
		Now: a.now, Timeout: renewTimeout,
		Renew: func(ctx context.Context) (notBefore, notAfter time.Time, err error) {
			p, err := renew(ctx)
			if err != nil {
				return time.Time{}, time.Time{}, err
			}
			return p.Leaf().NotBefore, p.NotAfter(), nil
		},
		Report: func(r identity.Renewal) {
			if name == "svid" && !errors.Is(r.Err, identity.ErrExpired) { // that says nothing about the reason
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

// askRenewal has the workload's certificate renewed now.
func (a *Agent) askRenewal() {
	select {
	case a.renewNow <- nil:
	default: // it is about to renew
	}
}

// lifetimes returns how long the instance lives without a server.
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

// renewSVID gets a workload certificate for a new key. If another root signs now, or if a server has asked for it, it
// also gets a node certificate. Both are in one request, because the servers note who still needs the old root.
func (a *Agent) renewSVID(ctx context.Context) (*identity.KeyPair, error) {
	all := a.replaceAll.Load()
	pair, err := a.renewBoth(ctx, all || a.instance.Load().hasOldRoot())
	if err == nil && !all && a.instance.Load().hasOldRoot() { // as the answer has just said
		pair, err = a.renewBoth(ctx, true)
	}
	if err == nil && all {
		a.replaceAll.Store(false)
	}
	return pair, err
}

// hasOldRoot reports whether another root has signed the node certificate than the one that signs now.
func (in *instance) hasOldRoot() bool { return in.Node.Leaf().CheckSignatureFrom(in.Roots[0]) != nil }

// renewBoth gets a workload certificate for a new key and, if wanted, a node certificate for the same key.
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

// renewNode gets a node certificate for the same key.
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

// renew calls the servers and takes the answer into use. An instance that may not renew any
// more is enrolled again if there is a new token, which replaces both certificates.
func (a *Agent) renew(ctx context.Context, req *ztv1.RenewRequest, nodeKey, svidKey identity.PrivateKey) error {
	a.updating.Lock()
	defer a.updating.Unlock()
	in := a.instance.Load()
	if in.ended(a.now()) {
		return a.enrolAgain(ctx, in)
	}
	c, err := a.client(in)
	if err != nil {
		return err
	}
	if req.Pod, err = a.podToken(ctx); err != nil {
		return err
	}
	c.TLS.ServerName = identity.RenewalServerName // servers admit renewals before all other calls
	var resp *ztv1.RenewResponse
	err = c.Call(ctx, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
		resp, err = node.Renew(ctx, req)
		return err
	})
	if status.Code(err) == codes.PermissionDenied {
		if err := a.enrolAgain(ctx, in); !errors.Is(err, ErrNoToken) {
			return err
		}
	}
	if err != nil {
		return fmt.Errorf("renew: %w", err)
	}
	next := *in
	if next.Certificates, err = in.Renewed(resp.Certificates, in.subject(), nodeKey, svidKey, a.now()); err != nil {
		return fmt.Errorf("renew: the server's answer: %w", err)
	}
	next.ServerList = in.Updated(resp)
	failpoint.Hit("agent.renew.answered")
	return a.replace(&next)
}

// replace takes a new version of the instance into use. Memory and the Envoy come first: a full
// disk is no reason to let a certificate expire. Its caller holds updating, or no other
// goroutine runs yet.
func (a *Agent) replace(in *instance) error {
	a.instance.Store(in)
	if a.secrets != nil { // nil during the first enrolment
		if err := a.secrets.publish(in); err != nil {
			return err
		}
	}
	if a.applications != nil {
		a.applications.publish()
	}
	return a.dir.save(in)
}
