package agent

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/failpoint"
)

// ErrNoToken is returned when an instance needs a token and there is no unused one.
var ErrNoToken = errors.New("a new token is needed")

// enrolNew enrols a new instance.
func (a *Agent) enrolNew(ctx context.Context) error {
	var errs []error
	for _, f := range []struct {
		name    string
		missing bool
	}{
		{"workload", a.cfg.Workload == ""},
		{"address of a server", len(a.cfg.Servers) == 0},
		{"file with the token", a.cfg.TokenFile == "" && (a.cfg.Attest.Method == "" || a.cfg.Attest.Method == "token")},
		{"id of the cluster's root, which ztctl ca status shows,", a.cfg.Attest.Method != "" && len(a.cfg.Cluster) == 0},
	} {
		if f.missing {
			errs = append(errs, fmt.Errorf("%s: %w, and the %s is missing", a.dir, ErrNotEnrolled, f.name))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	var token identity.Token
	if a.cfg.Attest.Method == "" {
		var err error
		if token, err = identity.ReadToken(ctx, a.cfg.TokenFile, os.Stdin); err != nil {
			return err
		}
	}
	pending, err := nodeclient.PendingInstance(a.dir.enrolling(), a.cfg.Workload)
	if err != nil {
		return err
	}
	r := a.configured(record{
		Instance: pending.ID, Workload: a.cfg.Workload, EgressAddress: a.cfg.EgressAddress,
		ServerList: nodeclient.ServerList{Servers: a.cfg.Servers},
	})
	if err := a.waitForAddress(ctx, r); err != nil {
		return err
	}
	if r.DialAddress != "" && !r.BindAddress { // the address that servers see belongs to another host
		r.Address = sourceAddress(ctx, "", r.Servers)
	}
	return a.enrol(ctx, token, pending.Key, r)
}

// enrolAgain enrols an instance again, with its id and key, so that its Envoy can continue: its
// node certificate has expired, or it was deregistered. It first asks to return with the old
// key. It returns ErrNoToken unless the token file has another token than the instance was
// enrolled with, or the machine has other evidence.
func (a *Agent) enrolAgain(ctx context.Context, in *instance) error {
	if in.ended(a.now()) {
		err := a.comeBack(ctx, in)
		if _, refused := errors.AsType[*nodeclient.RefusedError](err); !refused && !errors.Is(err, errOtherProof) {
			return err
		}
		a.log.Info("the old key does not suffice to return", "error", err)
	}
	token, err := a.unusedToken(ctx, in)
	if err != nil {
		return err
	}
	r := a.configured(in.record)
	r.Servers, r.Near = a.servers(in), 0
	if r.Address == "" { // an address that the previous version of the agent saved
		r.Address = in.Address
	}
	return a.enrol(ctx, token, in.Node.Key, r)
}

// ended reports whether the instance can no longer call servers.
func (in *instance) ended(now time.Time) bool { return !now.Before(in.Node.NotAfter()) }

// unusedToken returns a token that the instance has not been enrolled with, or ErrNoToken. It returns none if the
// machine proves itself by other evidence.
func (a *Agent) unusedToken(ctx context.Context, in *instance) (identity.Token, error) {
	noToken := fmt.Errorf("instance %s of %s: its certificate ended on %s, or it was deregistered: %w: ztctl token create --workload %s",
		in.Instance, in.Workload, in.Node.NotAfter().UTC().Format(time.RFC3339), ErrNoToken, in.Workload)
	switch {
	case a.cfg.Attest.Method != "" && in.ended(a.now()), a.cfg.inPod(): // a pod belongs to the mesh while it runs
		return identity.Token{}, nil
	case a.cfg.Attest.Method != "": // whoever has deregistered it does not want it back by itself
		return identity.Token{}, noToken
	case a.cfg.TokenFile == "" || a.cfg.TokenFile == "-": // stdin was read at the first start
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

// enrol redeems a token, or shows other evidence, to register r. It takes the result into use.
func (a *Agent) enrol(ctx context.Context, token identity.Token, nodeKey identity.PrivateKey, r record) error {
	svidKey, err := identity.NewKey()
	if err != nil {
		return err
	}
	failpoint.Hit("agent.enrol.ask")
	req := nodeclient.Request{
		Token: token, Servers: r.Servers, From: r.bindAddress(),
		Instance: nodeclient.Instance{ID: r.Instance, Key: nodeKey}, SVIDKey: svidKey,
		Workload: r.Workload, TrustDomain: r.TrustDomain,
		Address: r.Address, DialAddress: r.DialAddress, EgressAddress: r.EgressAddress, Zone: r.Zone, Weight: r.Weight,
		Intercepts: r.Intercepts,
		Now:        a.now,
		OnRetry:    a.warnUnreachable,
	}
	if a.cfg.Attest.Method != "" {
		req.Evidence = a.evidence
		if req.Pins, err = a.pins(); err != nil {
			return err
		}
	}
	enrolled, err := nodeclient.Enrol(ctx, req)
	if err != nil {
		return err
	}
	r.TrustDomain, r.Address, r.EgressAddress = enrolled.TrustDomain, enrolled.Address, enrolled.EgressAddress
	r.ServerList, r.Token, r.Intercepts = enrolled.ServerList, token.ID, enrolled.Intercepts
	r.Proxyless = false // registered afterwards, as a placement
	failpoint.Hit("agent.enrol.answered")
	if err := a.replace(&instance{r, enrolled.Certificates}); err != nil {
		return err
	}
	failpoint.Hit("agent.enrol.saved")
	a.log.Info("enrolled", "instance", r.Instance, "workload", r.Workload, "address", r.Address, "token", token.ID, "evidence", a.cfg.Attest.Method)
	return removeIfExists(a.dir.enrolling())
}

// pins returns those of the roots to whose servers evidence may be sent. The configuration of a pod cannot follow a
// replacement of the root, so there the last known ones count.
func (a *Agent) pins() (out []identity.Pin, err error) {
	if text, err := os.ReadFile(a.dir.roots()); err == nil && a.cfg.inPod() {
		roots, err := identity.ParsePEM(text)
		for _, r := range roots {
			out = append(out, identity.PinOf(r))
		}
		return out, err
	}
	for _, text := range a.cfg.Cluster {
		pin, err := identity.ParsePin(text)
		if err != nil {
			return nil, err
		}
		out = append(out, pin)
	}
	return out, nil
}
