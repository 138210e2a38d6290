package agent

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Attestation says how this machine proves itself, in place of a join token.
type Attestation struct {
	// Method is one of attestationMethods. Empty: by a join token.
	Method string
	// Certificate and Key are PEM files, for "x509". If Key is empty, it is in the file of the certificate.
	Certificate, Key string
	// Audience is for whom the cloud makes the token, for "gcp" and "azure".
	Audience string
	// MetadataURL is where the cloud's metadata service answers. The default is the address that the cloud documents.
	MetadataURL string
	// Kubernetes names the cluster of the pod, for "kubernetes". The agent is then its sidecar.
	Kubernetes string
}

// attestationMethods are the ways in which an agent proves itself.
var attestationMethods = []string{"x509", "token", "aws", "gcp", "azure", "spire", "kubernetes"}

// check reports what is missing or has no effect.
func (t Attestation) check(c Config, check func(ok bool, setting, format string, args ...any)) {
	cloud := t.Method == "gcp" || t.Method == "azure"
	check(t.Method == "" || slices.Contains(attestationMethods, t.Method), "attest", "attest %q is none of %s", t.Method, strings.Join(attestationMethods, ", "))
	check(t.Method != "x509" || t.Certificate != "", "attest-cert", "attest x509 needs the certificate of this machine")
	check(!cloud || t.Audience != "", "attest-audience", "attest %s needs an audience: one of those of the IdentityProvider", t.Method)
	check(t.Method != "spire" || c.SPIRESocket != "", "spire-socket", "attest spire needs the socket of the SPIRE agent")
	check(c.TokenFile == "" || t.Method == "" || t.Method == "token" || c.inPod(), "token-file", "the token file has no effect with attest %s", t.Method)
	check(c.inPod() == (t.Kubernetes != ""), "kubernetes", "attest kubernetes and the name of the pod's cluster belong together")
	check(!c.inPod() || c.TokenFile != "" && c.Address != "" && len(c.Intercept) == 0, "attest", "attest kubernetes needs the token file and the address of the pod, and no intercept")
	if t.MetadataURL != "" {
		u, err := url.Parse(t.MetadataURL)
		check(err == nil && u.Host != "" && (cloud || t.Method == "aws"), "metadata-url", "metadata URL %q is not one of a metadata service, or attest is not aws, gcp or azure", t.MetadataURL)
	}
}

// evidence returns what proves on which machine this instance runs.
func (a *Agent) evidence(ctx context.Context, claim identity.KeyClaim) (*ztv1.Evidence, error) {
	claim.User = a.cfg.User
	if claim.User == "" && len(a.cfg.Intercept) == 1 {
		claim.User = a.cfg.Intercept[0]
	}
	out := &ztv1.Evidence{User: claim.User}
	var text string
	var err error
	switch by := a.cfg.Attest; by.Method {
	case "x509":
		var pair tls.Certificate
		if pair, err = tls.LoadX509KeyPair(by.Certificate, cmp.Or(by.Key, by.Certificate)); err == nil {
			var proof *ztv1.KeyProof
			proof, err = nodeclient.Prove(claim, &pair)
			out.Proof = &ztv1.Evidence_X509{X509: proof}
		}
	case "spire":
		var proof *ztv1.KeyProof
		proof, err = a.proveBySPIRE(ctx, claim)
		out.Proof = &ztv1.Evidence_Spire{Spire: proof}
	case "kubernetes":
		var token *ztv1.PodToken
		token, err = a.podToken(ctx)
		out.Proof = &ztv1.Evidence_Kubernetes{Kubernetes: token}
	case "aws":
		text, err = a.metadata().awsDocument(ctx)
		out.Proof = &ztv1.Evidence_Aws{Aws: text}
	case "gcp":
		text, err = a.metadata().gcpToken(ctx, by.Audience)
		out.Proof = &ztv1.Evidence_Token{Token: text}
	case "azure":
		text, err = a.metadata().azureToken(ctx, by.Audience)
		out.Proof = &ztv1.Evidence_Token{Token: text}
	case "token":
		text, err = readProviderToken(ctx, a.cfg.TokenFile)
		out.Proof = &ztv1.Evidence_Token{Token: text}
	}
	if err != nil {
		return nil, fmt.Errorf("evidence of this machine (%s): %w", a.cfg.Attest.Method, err)
	}
	return out, nil
}

// proveBySPIRE signs a claim with a certificate that SPIRE has issued for the workload.
func (a *Agent) proveBySPIRE(ctx context.Context, claim identity.KeyClaim) (*ztv1.KeyProof, error) {
	all, err := workloadapi.FetchX509SVIDs(ctx, workloadapi.WithAddr("unix://"+a.cfg.SPIRESocket))
	if err != nil {
		return nil, err
	}
	namespace, name, _ := strings.Cut(claim.Workload, "/")
	for _, svid := range all {
		if svid.ID.String() == identity.WorkloadID(svid.ID.TrustDomain().Name(), namespace, name) {
			return nodeclient.Prove(claim, &tls.Certificate{Certificate: identity.DER(svid.Certificates), PrivateKey: svid.PrivateKey})
		}
	}
	return nil, fmt.Errorf("the SPIRE agent has no certificate of %s for this process", claim.Workload)
}

// errOtherProof is returned by comeBack when no server answers, and there is a new token or other evidence.
var errOtherProof = errors.New("no server of the cluster answers")

// comeBack gets new certificates for the key of an instance whose node certificate has ended. The Mesh says for how
// long that is possible (returnWithin). It waits for a server, unless the instance can also enrol again: the servers
// that it knows may be those of a cluster that is gone.
func (a *Agent) comeBack(ctx context.Context, in *instance) error {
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
	c.TLS.ServerName, c.TLS.GetClientCertificate = xds.ServerName, nil // the certificate has ended
	var resp *ztv1.ReturnResponse
	waiting, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	err = c.Retry(waiting, func(err error, pause time.Duration) {
		a.warnUnreachable(err, pause)
		if _, err := a.unusedToken(waiting, in); err == nil {
			stop(errOtherProof)
		}
	}, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
		claim.SignedAt = a.now()
		if req.Proof, err = nodeclient.Prove(claim, in.Node.TLS()); err != nil {
			return err
		}
		resp, err = node.Return(ctx, req)
		return err
	})
	if errors.Is(context.Cause(waiting), errOtherProof) {
		return fmt.Errorf("return: %w: %w", errOtherProof, err)
	}
	if err != nil {
		return fmt.Errorf("return: %w", err)
	}
	next := *in
	if next.Certificates, err = in.Renewed(resp.Certificates, in.subject(), in.Node.Key, svidKey, a.now()); err != nil {
		return fmt.Errorf("return: the server's answer: %w", err)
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
