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

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Attestation configures how this machine authenticates when it enrolls without a join token.
type Attestation struct {
	// Method is one of attestationMethods. If it is empty, the agent uses a join token.
	Method string
	// Certificate and Key are the PEM files for the "x509" method. If Key is empty, the key is read from the
	// certificate file.
	Certificate, Key string
	// Audience is the audience to request in the cloud provider's JWT. It applies to the "gcp" and "azure"
	// attestation methods.
	Audience string
	// ClientID selects one of the machine's user-assigned managed identities. It applies to the "azure"
	// attestation method.
	ClientID string
	// MetadataURL is the base URL of the cloud metadata service. The default is the provider's documented
	// address.
	MetadataURL string
	// Kubernetes is the name of the pod's cluster. It applies to the "kubernetes" attestation method, in
	// which the agent runs as the pod's sidecar.
	Kubernetes string
}

// attestationMethods lists the supported attestation methods.
var attestationMethods = []string{"x509", "token", "aws", "gcp", "azure", "spire", "kubernetes"}

// check reports attestation settings that are missing or have no effect.
func (t Attestation) check(c Config, check func(ok bool, setting, format string, args ...any)) {
	cloud := t.Method == "gcp" || t.Method == "azure"
	check(t.Method == "" || slices.Contains(attestationMethods, t.Method), "attest", "attestation method %q must be one of %s", t.Method, strings.Join(attestationMethods, ", "))
	check(t.Method != "x509" || t.Certificate != "", "attest-cert", "x509 attestation requires this machine's certificate; set attest-cert")
	check(!cloud || t.Audience != "", "attest-audience", "%s attestation requires an audience; set attest-audience to one of the IdentityProvider's audiences", t.Method)
	check(t.ClientID == "" || t.Method == "azure", "attest-client-id", "attest-client-id has no effect without azure attestation")
	check(t.Method != "spire" || c.SPIRESocket != "", "spire-socket", "spire attestation requires the SPIRE agent's socket; set spire-socket")
	check(c.TokenFile == "" || t.Method == "" || t.Method == "token" || c.inPod(), "token-file", "token-file has no effect with %s attestation", t.Method)
	check(c.inPod() == (t.Kubernetes != ""), "kubernetes", "kubernetes attestation and the \"kubernetes\" setting must be used "+
		"together; set \"kubernetes\" to the name of the pod's cluster")
	check(!c.inPod() || c.TokenFile != "" && c.Address != "" && !c.intercepts(), "attest", "kubernetes attestation requires both token-file and the pod's address; it cannot be combined with the \"intercept\" setting")
	if t.MetadataURL != "" {
		u, err := url.Parse(t.MetadataURL)
		check(err == nil && u.Host != "" && (cloud || t.Method == "aws"), "metadata-url", "metadata URL %q is not allowed: it must be a valid URL, and the attestation method must be aws, gcp or azure", t.MetadataURL)
	}
}

// evidence returns the attestation data that identifies the machine this instance runs on.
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
		text, err = a.metadata().azureToken(ctx, by.Audience, by.ClientID)
		out.Proof = &ztv1.Evidence_Token{Token: text}
	case "token":
		text, err = readProviderToken(ctx, a.cfg.TokenFile)
		out.Proof = &ztv1.Evidence_Token{Token: text}
	}
	if err != nil {
		return nil, fmt.Errorf("collect %s attestation data: %w", a.cfg.Attest.Method, err)
	}
	return out, nil
}

// proveBySPIRE signs an enrollment claim. The signing key belongs to the workload's SPIRE-issued certificate.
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
	return nil, fmt.Errorf("the SPIRE agent did not issue a certificate for %s to this process", claim.Workload)
}

// errOtherProof is returned by the comeBack method if no server responds and the instance has another way to
// enroll, namely a new join token or attestation. The caller should then enroll the instance again.
var errOtherProof = errors.New("no server in the cluster is responding")

// comeBack requests new certificates for an instance whose node certificate has expired. The instance
// authenticates by signing the request with the expired certificate's key. Servers accept this request only
// for a limited time after the expiration. The Mesh's returnWithin field sets that limit.
//
// If no server responds, comeBack retries. However, the stored server addresses may belong to a cluster that
// no longer exists. comeBack therefore gives up with errOtherProof as soon as the instance has another way to
// enroll, namely a new join token or attestation.
func (a *Agent) comeBack(ctx context.Context, in *datadir.Instance) error {
	if !in.TrustsValidRoot(a.now()) {
		return fmt.Errorf("renew expired certificates: %w with a root that this instance trusts", errOtherProof)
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
		return fmt.Errorf("renew expired certificates: %w: %w", errOtherProof, err)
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
