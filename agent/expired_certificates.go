package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/manual"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// enrollAgain re-enrolls an instance that was deregistered or whose node certificate has expired. It reuses
// the instance ID and key so that Envoy can keep running. If the certificate has expired, enrollAgain first
// tries to get new certificates by proving possession of the old key.
//
// Enrollment requires attestation or an unused join token. If neither is available, enrollAgain returns
// ErrNoToken.
func (a *Agent) enrollAgain(ctx context.Context, in *datadir.Instance) (err error) {
	defer func() { err = a.explainExpiredRoot(in, err) }()
	if in.Expired(a.now()) {
		err := a.renewExpired(ctx, in)
		if _, refused := errors.AsType[*nodeclient.RefusedError](err); !refused && !errors.Is(err, errMustEnroll) {
			return err
		}
		a.log.Info("the old key does not suffice to return", "error", err)
	}
	token, err := a.unusedToken(ctx, in)
	if err != nil {
		return err
	}
	if a.secrets == nil && token.ID != "" { // the agent is starting and is about to use a join token
		if err := a.checkHost(ctx, in.Record); err != nil {
			return err
		}
	}
	r := a.configured(in.Record)
	r.Servers, r.Near = a.servers(in), 0
	if r.Address == "" { // reuse the address saved by the previous version of the agent
		r.Address = in.Address
	}
	return a.enroll(ctx, token, in.Node.Key, r)
}

// unusedToken returns the join token from the configured token file, for enrolling the instance again. It
// returns ErrNoToken if no token is available or the instance has already redeemed the token. If the instance
// can re-enroll by attestation, it needs no token, so the result is a zero token and no error.
func (a *Agent) unusedToken(ctx context.Context, in *datadir.Instance) (identity.Token, error) {
	noToken := fmt.Errorf("instance %s of %s was deregistered, or its certificate expired on %s: %w; run \"ztctl token create --workload %s\"",
		in.Instance, in.Workload, in.Node.NotAfter().UTC().Format(time.RFC3339), ErrNoToken, in.Workload)
	switch {
	case a.cfg.Attest.Method != "" && in.Expired(a.now()), a.cfg.inPod(): // a running pod always belongs to the mesh
		return identity.Token{}, nil
	case a.cfg.Attest.Method != "": // a deregistered instance must not re-enroll automatically
		return identity.Token{}, noToken
	case a.cfg.TokenFile == "" || a.cfg.TokenFile == "-": // stdin was consumed on the first start
		return identity.Token{}, noToken
	}
	token, err := identity.ReadToken(ctx, a.cfg.TokenFile, nil)
	if err != nil {
		return identity.Token{}, errors.Join(noToken, err)
	}
	if token.ID == in.Token {
		return identity.Token{}, noToken
	}
	return token, nil
}

// errMustEnroll is returned by the renewExpired method if no server responds and the instance has another way to
// enroll, namely a new join token or attestation. The caller should then enroll the instance again.
var errMustEnroll = errors.New("no server in the cluster is responding")

// renewExpired requests new certificates for an instance whose node certificate has expired. The instance
// authenticates by signing the request with the expired certificate's key. Servers accept this request only
// for a limited time after the expiration. The Mesh's returnWithin field sets that limit.
//
// If no server responds, renewExpired retries. However, the stored server addresses may belong to a cluster that
// no longer exists. renewExpired therefore gives up with errMustEnroll as soon as the instance has another way to
// enroll, namely a new join token or attestation.
func (a *Agent) renewExpired(ctx context.Context, in *datadir.Instance) error {
	if !in.TrustsValidRoot(a.now()) {
		return fmt.Errorf("renew expired certificates: %w with a root that this instance trusts", errMustEnroll)
	}
	svidKey, err := identity.NewKey()
	if err != nil {
		return err
	}
	req := &ztv1.ReturnRequest{Instance: in.Instance}
	if req.NodeCsr, err = identity.NewCSR(in.Node.Key); err != nil {
		return err
	}
	if req.SvidCsr, err = identity.NewCSR(svidKey); err != nil {
		return err
	}
	claim := identity.KeyClaim{Purpose: "return", Cluster: in.TrustDomain, Workload: in.Workload, Instance: in.Instance}
	if claim.NodeKey, err = identity.KeyHash(in.Node.Key.Public()); err != nil {
		return err
	}
	c, err := a.client(in)
	if err != nil {
		return err
	}
	c.TLS.ServerName, c.TLS.GetClientCertificate = xds.ServerName, nil // do not present the expired certificate
	var resp *ztv1.ReturnResponse
	waiting, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	err = c.Retry(waiting, func(err error, pause time.Duration) {
		a.warnUnreachable(err, pause)
		if _, err := a.unusedToken(waiting, in); err == nil {
			stop(errMustEnroll)
		}
	}, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
		claim.SignedAt = a.now()
		if req.Proof, err = nodeclient.Prove(claim, in.Node.TLS()); err != nil {
			return err
		}
		resp, err = node.Return(ctx, req)
		return err
	})
	if errors.Is(context.Cause(waiting), errMustEnroll) {
		return fmt.Errorf("renew expired certificates: %w: %w", errMustEnroll, err)
	}
	if err != nil {
		return fmt.Errorf("renew expired certificates: %w", err)
	}
	next := *in
	if next.Certificates, err = in.Renewed(resp.Certificates, in.Subject(), in.Node.Key, svidKey, a.now()); err != nil {
		return fmt.Errorf("renew expired certificates: invalid server response: %w", err)
	}
	next.ServerList = in.Updated(resp)
	if err := a.replace(&next); err != nil {
		return err
	}
	a.log.Info("returned", "instance", in.Instance, "workload", in.Workload, "away_since", in.Node.NotAfter())
	return nil
}

func (a *Agent) warnUnreachable(err error, pause time.Duration) {
	a.log.Warn("no server enrols now", "error", err, "retry_in", pause)
}

// explainExpiredRoot adds instructions to the error of a failed re-enrollment if the signing root that the
// instance last saw has expired. It returns other errors, and nil, unchanged.
func (a *Agent) explainExpiredRoot(in *datadir.Instance, err error) error {
	end := in.Roots[0].NotAfter
	if err == nil || a.now().Before(end) {
		return err
	}
	fix := "put a new join token in the agent's token file"
	switch {
	case a.cfg.inPod():
		fix = "delete this pod, so that its replacement receives the new root's ID"
	case a.cfg.Attest.Method != "":
		fix = "set \"cluster\" to the new root's ID and restart the agent"
	}
	return fmt.Errorf("the cluster's root certificate expired at %s; if the cluster has no new root yet, replace the root with \"ztd recover\" "+
		"("+manual.URL("docs/operations/ca.md")+"), and then %s: %w", end.UTC().Format(time.RFC3339), fix, err)
}
