package warnings

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The codes of the warnings about the public certificates of gateways. A certificate has at most one warning.
const (
	warnCertificateMissing  = "certificate-missing"
	warnCertificateExpired  = "certificate-expired"
	warnCertificateExpiring = "certificate-expiring"
	warnCertificateRenewal  = "certificate-renewal"
)

// maxCertificateNotice limits how long before its expiration a long-lived certificate causes a warning.
const maxCertificateNotice = 30 * 24 * time.Hour

// Certificate is the status of a gateway's certificate.
type Certificate struct {
	*ztv1.GatewayCertificate
	warning string // the code, or empty if there is no problem
}

// Certificates returns the status of every gateway's certificates, sorted by gateway and name.
func (s *Snapshot) Certificates() (out []*ztv1.GatewayCertificate) {
	for _, c := range s.publicCertificates() {
		out = append(out, c.GatewayCertificate)
	}
	return out
}

// publicCertificates evaluates the certificates once, so that their status and their warnings agree.
func (s *Snapshot) publicCertificates() (out []Certificate) {
	if s.certificates != nil {
		return s.certificates
	}
	ix := s.View.Index
	ix.Gateways(func(g *policy.Gateway) bool {
		hosts := map[credentials.Certificate][]string{}
		for _, c := range ix.Certificates(g.Ref) {
			id := credentials.CertificateOf(g.Ref, c.Name())
			hosts[id] = append(hosts[id], c.Hosts...)
		}
		connected := len(hosts) > 0 && slices.ContainsFunc(slices.Collect(s.State.InstancesOf(g.Ref.String())), func(i *logv1.Instance) bool {
			return s.reportedProxy(i.Id).GetConnected()
		})
		for id, list := range hosts {
			out = append(out, s.DescribeCertificate(id, slices.Sorted(slices.Values(list)), connected))
		}
		return true
	})
	slices.SortFunc(out, func(a, b Certificate) int {
		return cmp.Or(strings.Compare(a.Gateway, b.Gateway), strings.Compare(a.Name, b.Name), strings.Compare(a.Source, b.Source))
	})
	s.certificates = out
	return out
}

// DescribeCertificate returns the status of one certificate. Every admin can read the status, so it contains only what
// the gateway presents to the public, and omits who erased a value.
func (s *Snapshot) DescribeCertificate(id credentials.Certificate, hosts []string, connected bool) Certificate {
	ix := s.View.Index
	c := Certificate{GatewayCertificate: &ztv1.GatewayCertificate{Gateway: id.Gateway.String(), Hosts: hosts}}
	var cause, hint string // why the certificate is not replaced, and how to replace it
	if id.Host != "" {
		ca, _ := ix.ACME(id.Gateway)
		record := s.State.ACMECertificate(c.Gateway, id.Host)
		c.Name, c.Source, c.RenewAt = id.Host, "acme", record.GetRenewAt()
		cause, hint = orderProblem(id.Gateway, record, ca.Directory, connected, s.Now)
	} else {
		c.Name, c.Source, hint = id.Credential.Name, "credential", certificateHint(ix, id.Credential)
	}
	report := func(warning, problem string) Certificate {
		if c.warning, c.Problem, c.Hint = warning, problem, hint; cause != "" {
			c.Problem += "; " + cause
		}
		return c
	}
	if credentials.FitOf(s.State, ix, id.Credential).Suspended {
		hint = "undo the change to the Credential, or " + hint
		return report(warnCertificateMissing, "the certificate is suspended, so HTTPS connections fail")
	}
	if !id.Stored(s.State, ix) {
		return report(warnCertificateMissing, "the certificate is missing, so HTTPS connections fail")
	}
	leaf, err := s.storedLeaf(id)
	if err != nil {
		hint = "run \"ztctl key status\""
		return report(warnCertificateMissing, "server "+s.Server+" cannot decrypt the certificate")
	}
	c.NotAfter, c.Issuer = timestamppb.New(leaf.NotAfter), phrase.Truncate(leaf.Issuer.String(), 256, "...")
	c.Serial = phrase.Truncate(leaf.SerialNumber.Text(16), 64, "...")
	end, left := leaf.NotAfter.UTC().Format(time.RFC3339), leaf.NotAfter.Sub(s.Now)
	_, unbound := id.Split(s.State, ix, hosts)
	// No certificate covers a wildcard of several labels.
	switch uncovered := slices.DeleteFunc(certcheck.Uncovered(leaf, hosts), hostpattern.IsDeep); {
	case left < 0:
		return report(warnCertificateExpired, "the certificate expired at "+end+", so clients reject it")
	case len(unbound) > 0:
		return report(warnCertificateMissing, "the certificate was not read for "+phrase.List(unbound, 3)+", so HTTPS connections fail there")
	case len(uncovered) > 0:
		return report(warnCertificateMissing, "the certificate does not cover "+phrase.List(uncovered, 3)+", so clients reject it there")
	case left < min(leaf.NotAfter.Sub(leaf.NotBefore)/4, maxCertificateNotice):
		return report(warnCertificateExpiring, "the certificate expires at "+end)
	case cause != "":
		return report(warnCertificateRenewal, "the certificate is valid until "+end+", but was not renewed")
	}
	return c
}

func (s *Snapshot) storedLeaf(id credentials.Certificate) (*x509.Certificate, error) {
	chain, _, err := s.Keyring.OpenCertificate(s.State, s.View.Index, id)
	if err != nil {
		return nil, err
	}
	return certcheck.Leaf(chain)
}

// certificateHint explains how to replace the value of a certificate Credential.
func certificateHint(ix *policy.Index, credential spec.Ref) string {
	if c, _ := ix.Credential(credential); c.Derived {
		return credentials.DerivedHint(c)
	} else if c.Source.Kind != spec.SourceSet {
		return fmt.Sprintf("store a current certificate in %s; \"ztctl credential list %s\" shows any problem with that source", c.Source, credential)
	}
	return fmt.Sprintf("run \"ztctl credential set %s --cert FILE --key FILE\"", credential)
}

// orderProblem explains what prevents the order of an ACME certificate, whose record may be nil. The cause is empty if
// no order is due or nothing is known to prevent it.
func orderProblem(gateway spec.Ref, r *logv1.ACMECertificate, directory string, connected bool, now time.Time) (cause, hint string) {
	f := r.GetFailure()
	switch due := r.GetDirectory() != directory || !now.Before(r.GetRenewAt().AsTime()); {
	case due && !connected:
		return "no instance is connected to answer the CA's challenge",
			fmt.Sprintf("start an agent for the gateway; \"ztctl token create %s\" creates its join token", gateway)
	case f != nil && f.Directory == directory:
		return f.Message, fmt.Sprintf("%s (attempt %d follows at %s)", f.Hint, f.Attempts+1, f.NextAttempt.AsTime().UTC().Format(time.RFC3339))
	}
	return "", "the leader orders the certificate; if this takes more than a few minutes, read the leader's log"
}

// certificateWarnings returns a warning for each public certificate that has a problem.
func certificateWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for _, c := range s.publicCertificates() {
		if c.warning != "" {
			out = append(out, about(&ztv1.Warning{
				Code: c.warning, Subject: c.Gateway, Hint: c.Hint,
				Message: fmt.Sprintf("EdgeGateway %s, %s: %s", c.Gateway, phrase.List(c.Hosts, 3), c.Problem),
			}, c.Gateway))
		}
	}
	return out
}
