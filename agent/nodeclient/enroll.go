package nodeclient

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Request describes the instance to enroll.
type Request struct {
	Token identity.Token
	// Evidence, if set, returns the attestation data to send instead of a join token. It is called for each
	// enrollment attempt. If Evidence is set, the Pins field must identify the cluster's roots, because
	// attestation data is sent only to a server that presents a pinned root.
	Evidence func(context.Context, identity.KeyClaim) (*ztv1.Evidence, error)
	Pins     []identity.Pin

	Servers  []string // node port addresses (host:port), tried in order
	From     string   // source IP address; empty means any
	Instance Instance
	SVIDKey  identity.PrivateKey // zero if Envoy fetches the workload certificate from the control plane

	Workload    string // namespace/name, such as "shop/web"
	TrustDomain string // expected trust domain of the cluster; empty means any

	// The instance's addresses and placement. The server chooses any address that is left empty.
	Address       string // address on which Envoy listens for peers
	DialAddress   string // address that peers dial; empty means Address
	EgressAddress string // address of Envoy's outbound listeners
	Zone          string
	Name          string // DNS name by which people select the instance; may be empty
	Weight        uint32 // relative load balancing weight; 0 means 100
	Subset        string // the subset by which routes select the instance; may be empty
	Intercepts    bool   // the agent redirects connections through Envoy
	Joining       bool   // the agent will intercept, but has never been ready

	Now     func() time.Time
	OnRetry func(err error, pause time.Duration) // called before each retry delay; may be nil
}

// Enrolled holds the registration and the certificates of a new instance.
type Enrolled struct {
	TrustDomain, Address, EgressAddress string
	Intercepts                          bool   // as registered; older servers always report false
	Joining                             bool   // as registered
	Subset                              string // as registered; older servers always report none
	Warning                             string // a problem with Address that the user must see; may be empty
	ServerList
	Certificates
}

// Enrol exchanges a join token or attestation data for certificates. It sends the credential only to a server
// that presents a pinned root. It retries until the request succeeds, a server rejects it, or ctx is
// canceled.
func Enrol(ctx context.Context, r Request) (*Enrolled, error) {
	r.Address, r.DialAddress, r.EgressAddress = CanonicalIP(r.Address), CanonicalIP(r.DialAddress), CanonicalIP(r.EgressAddress)
	req, err := r.message()
	if err != nil {
		return nil, err
	}
	pins := r.Pins
	if r.Evidence == nil {
		pins = []identity.Pin{r.Token.Pin}
	}
	var resp *ztv1.EnrolResponse
	var pin identity.Pin
	if err := retry(ctx, r.OnRetry, func() (err error) {
		err = &RefusedError{identity.ErrNoTrust}
		for _, pin = range pins {
			resp, err = r.ask(ctx, req, pin)
			if _, other := errors.AsType[*untrustedError](err); !other {
				break
			}
		}
		return err
	}); err != nil {
		return nil, r.explain(err)
	}
	enrolled, err := r.accept(resp, pin)
	if err != nil {
		return nil, fmt.Errorf("enroll: invalid server response: %w", err)
	}
	return enrolled, nil
}

// The ask method sends the enrollment request to the servers in order until one responds. It sends the
// request only to servers that present the pinned root certificate.
func (r Request) ask(ctx context.Context, req *ztv1.EnrolRequest, pin identity.Pin) (resp *ztv1.EnrolResponse, err error) {
	config, err := identity.PinnedClientConfig(pin, r.Now)
	if err != nil {
		return nil, err
	}
	config.ServerName = xds.ServerName // servers rate-limit this connection like a proxy's
	if r.Evidence != nil {
		claim := identity.KeyClaim{Purpose: "enrol", Cluster: pin.String(), Workload: r.Workload, Instance: r.Instance.ID, SignedAt: r.Now()}
		if claim.NodeKey, err = identity.KeyHash(r.Instance.Key.Public()); err != nil {
			return nil, err
		}
		if req.Evidence, err = r.Evidence(ctx, claim); err != nil {
			return nil, err
		}
	}
	if r.Address == "" {
		req.HostAddresses = hostAddresses(ctx, r.From, r.Servers)
	}
	client := &Client{Servers: r.Servers, From: r.From, TLS: config}
	err = client.Call(ctx, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
		resp, err = node.Enrol(ctx, req)
		return err
	})
	return resp, err
}

func (r Request) message() (*ztv1.EnrolRequest, error) {
	nodeCSR, err := identity.NewCSR(r.Instance.Key)
	if err != nil {
		return nil, err
	}
	var svidCSR []byte
	if !r.SVIDKey.IsZero() {
		if svidCSR, err = identity.NewCSR(r.SVIDKey); err != nil {
			return nil, err
		}
	}
	req := &ztv1.EnrolRequest{
		Workload: r.Workload, Instance: r.Instance.ID,
		Address: r.Address, DialAddress: r.DialAddress, EgressAddress: r.EgressAddress,
		NodeCsr: nodeCSR, SvidCsr: svidCSR, Name: r.Name, Zone: r.Zone, Weight: r.Weight, Intercepts: r.Intercepts, Joining: r.Joining,
		Subset: r.Subset,
	}
	if r.Evidence == nil {
		req.Token = r.Token.Reveal()
	}
	return req, nil
}

// The accept method verifies that an enrollment response matches the request r. The pin parameter identifies
// the root certificate that the server presented.
func (r Request) accept(resp *ztv1.EnrolResponse, pin identity.Pin) (*Enrolled, error) {
	roots, err := identity.ParseDER(resp.GetCertificates().GetRoots())
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(roots, func(c *x509.Certificate) bool { return identity.PinOf(c) == pin })
	if i < 0 {
		return nil, errors.New("the returned roots do not include the pinned root")
	}
	trustDomain, err := identity.RootTrustDomain(roots[i])
	if err != nil {
		return nil, err
	}
	for _, f := range []struct{ name, want, got string }{
		{"instance", r.Instance.ID, resp.Instance},
		{"root's trust domain", trustDomain, resp.TrustDomain},
		{"trust domain", r.TrustDomain, resp.TrustDomain},
		{"address", r.Address, resp.Address},
		{"egress address", r.EgressAddress, resp.EgressAddress},
	} {
		if f.want != "" && f.want != f.got {
			return nil, fmt.Errorf("%s is %q, expected %q", f.name, f.got, f.want)
		}
	}
	for _, ip := range []string{resp.Address, resp.EgressAddress} {
		if _, err := netip.ParseAddr(ip); err != nil {
			return nil, err
		}
	}
	subject := Subject{TrustDomain: resp.TrustDomain, Workload: r.Workload, Instance: resp.Instance}
	certificates, err := Certificates{}.Renewed(resp.Certificates, subject, r.Instance.Key, r.SVIDKey, r.Now())
	if err != nil {
		return nil, err
	}
	return &Enrolled{
		TrustDomain: resp.TrustDomain, Address: resp.Address, EgressAddress: resp.EgressAddress, Intercepts: resp.Intercepts,
		ServerList: ServerList{Servers: r.Servers}.Updated(resp), Certificates: certificates, Joining: resp.Joining, Warning: resp.Warning,
		Subset: resp.Subset,
	}, nil
}

// The explain method adds a suggested fix to an enrollment error. The new message also says whether the join
// token is still valid.
func (r Request) explain(err error) error {
	workload := r.Workload
	if r.Evidence != nil {
		if _, other := errors.AsType[*untrustedError](err); other {
			return fmt.Errorf("enroll: no server at %s presented a root certificate that matches --cluster, so no "+
				"attestation data was sent; run \"ztctl ca status\" to list the root IDs", strings.Join(r.Servers, ", "))
		}
		if errinfo.EvidenceRejected.Matches(err) {
			return fmt.Errorf("enroll: %w; run \"ztctl log refusals\" to see why, and check that the attest field of Workload %s allows this machine", err, workload)
		}
		return fmt.Errorf("enroll: %w", err)
	}
	switch status.Code(err) {
	case codes.NotFound:
		return fmt.Errorf("enroll: workload %s does not exist yet; apply a spec that defines it and retry (the token is still valid): %w", workload, err)
	case codes.PermissionDenied:
		if errinfo.TokenRejected.Matches(err) {
			return fmt.Errorf("enroll: %w; a join token is valid for one use, one workload and a limited time; "+
				"run \"ztctl token create --workload %s\" to create a new one", err, workload)
		}
		return fmt.Errorf("enroll: %w; the token is still valid", err)
	}
	return fmt.Errorf("enroll: %w", err)
}

// CanonicalIP returns an IP address in the canonical form that servers use. If s is not an IP address, it is
// returned unchanged.
func CanonicalIP(s string) string {
	if ip, err := netip.ParseAddr(s); err == nil {
		return ip.Unmap().String()
	}
	return s
}

// Prove signs a claim with a certificate's private key.
func Prove(claim identity.KeyClaim, by *tls.Certificate) (*ztv1.KeyProof, error) {
	key, ok := by.PrivateKey.(crypto.Signer)
	if !ok {
		return nil, errors.New("the certificate's private key does not support signing")
	}
	signature, err := claim.Sign(key)
	if err != nil {
		return nil, err
	}
	return &ztv1.KeyProof{Chain: by.Certificate, SignedAt: timestamppb.New(claim.SignedAt), Signature: signature}, nil
}

// FindWorkload asks a random server which workload selects a pod.
//
// Deprecated: Use [AskAboutPod].
func FindWorkload(ctx context.Context, servers []string, pins []identity.Pin, token *ztv1.PodToken, now func() time.Time) (*ztv1.FindWorkloadResponse, error) {
	return AskAboutPod(ctx, servers, pins, &ztv1.FindWorkloadRequest{Token: token}, now)
}

// AskAboutPod sends a FindWorkload request to a random server. It sends the pod's token only to a server that presents
// a pinned root, and does not retry.
func AskAboutPod(ctx context.Context, servers []string, pins []identity.Pin, req *ztv1.FindWorkloadRequest, now func() time.Time) (resp *ztv1.FindWorkloadResponse, err error) {
	c := &Client{Servers: slices.Clone(servers)}
	rand.Shuffle(len(c.Servers), func(i, j int) { c.Servers[i], c.Servers[j] = c.Servers[j], c.Servers[i] })
	err = &RefusedError{identity.ErrNoTrust}
	for _, pin := range pins {
		if c.TLS, err = identity.PinnedClientConfig(pin, now); err != nil {
			return nil, err
		}
		c.TLS.ServerName = xds.ServerName // servers rate-limit this connection like a proxy's
		err = c.Call(ctx, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
			resp, err = node.FindWorkload(ctx, req)
			return err
		})
		if _, other := errors.AsType[*untrustedError](err); !other {
			break
		}
	}
	return resp, err
}
