package agent

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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

// attestationData returns the attestation data that identifies the machine this instance runs on.
func (a *Agent) attestationData(ctx context.Context, claim identity.KeyClaim) (*ztv1.Evidence, error) {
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

// readProviderToken reads an identity provider's JWT from a file. Its errors never include the token.
func readProviderToken(ctx context.Context, path string) (string, error) {
	text, err := wait.Until(ctx, func() ([]byte, error) { return textfile.Read(path) })
	if err != nil {
		return "", err
	}
	token := strings.TrimSpace(string(text))
	if strings.Count(token, ".") != 2 {
		return "", fmt.Errorf("%s does not contain a JSON Web Token", path)
	}
	return token, nil
}
