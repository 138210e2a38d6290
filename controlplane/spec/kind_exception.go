package spec

import (
	"net/netip"
	"slices"
	"strings"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Values of an Exception's finding field.
const (
	FindingPlaintext       = "plaintext"
	FindingPlaintextEgress = "plaintext-egress"
	FindingPlaintextJWKS   = "plaintext-jwks"
	FindingReservedAddress = "reserved-address"
)

// exceptionKind implements kindRules for Exception documents.
type exceptionKind struct{}

func (exceptionKind) validate(r *documentChecker, d *Document) { r.checkException(d.GetException()) }

func (exceptionKind) index(c *setChecker, d *Document) {
	e := exceptionKeyOf(d)
	c.exceptions[e] = append(c.exceptions[e], d)
}

func (exceptionKind) check(c *setChecker, d *Document) { c.checkException(d, d.GetException()) }

func (exceptionKind) mentions(m *mentions, d *Document) { m.name(d.GetException().GetSubject()) }

func (exceptionKind) dependents(_ Key, before, after *Document) ([]Mention, []Key) {
	var subjects []Key
	for _, d := range []*Document{before, after} {
		if d == nil {
			continue
		}
		ref, _, err := ParseServicePort(d.GetException().GetSubject(), d.Ref().Namespace)
		if err != nil {
			continue
		}
		for _, k := range kinds {
			if k.NeedsExceptions {
				subjects = append(subjects, Key{k.Name, ref.Namespace, ref.Name})
			}
		}
	}
	return nil, subjects
}

func (exceptionKind) canonicalize(*ztv1.Document) {}

func (exceptionKind) summary(d *Document, now time.Time) string {
	e := d.GetException()
	words := []string{e.GetFinding(), e.GetSubject()}
	if e.GetFinding() == FindingPlaintext && len(e.GetPeers()) > 0 {
		words = append(words, "from", distinctList(e.GetPeers()))
	}
	return strings.Join(append(words, expiryWords(e.GetUntil(), now)...), " ")
}

func (exceptionKind) trustChanges(before, after *Document) []string {
	// An Exception for plaintext calls is not reported as a trust change, because a plan already shows its
	// effect as newly allowed or denied requests.
	a, b := before.GetException(), after.GetException()
	if a.GetFinding() == FindingPlaintext || b.GetFinding() == FindingPlaintext {
		return nil
	}
	return changedFields(a, b, "finding", "peers", "subject", "until")
}

func (r *documentChecker) checkException(e *ztv1.Exception) {
	r.checkCIDRs("spec.peers", e.GetPeers())
	ref, port, err := ParseServicePort(e.GetSubject(), r.namespace)
	inMesh := r.namespace == MeshNamespace
	switch {
	case err != nil:
		r.report(codeSubjectForm, "spec.subject", "", "%v", err)
		return
	case ref.Namespace != r.namespace && e.GetFinding() != FindingReservedAddress:
		r.report(codeSubjectForm, "spec.subject", "", "subject %s must be in the same namespace as the Exception", ref)
		return
	}
	switch e.GetFinding() {
	case FindingPlaintext:
		if port == "" {
			r.report(codeSubjectForm, "spec.subject", "", "subject %s must include a port, because the Exception's finding is \"plaintext\"", quote(e.GetSubject()))
		}
	case FindingPlaintextJWKS:
		if !inMesh {
			r.report(codeMeshNamespace, "metadata.namespace", "", "an Exception for a provider must be in namespace \"mesh\", not %s", quote(r.namespace))
		}
	}
	if port != "" && e.GetFinding() != FindingPlaintext {
		r.report(codeSubjectForm, "spec.subject", "", "subject %s includes a port, which is allowed only if the Exception's finding is \"plaintext\"", quote(e.GetSubject()))
	}
	needs := e.GetFinding() == FindingPlaintext || e.GetFinding() == FindingReservedAddress
	switch {
	case needs && len(e.GetPeers()) == 0:
		r.report(codePeers, "spec.peers", "", "the Exception's finding requires the peers field")
	case !needs && len(e.GetPeers()) > 0:
		r.report(codePeers, "spec.peers", "Remove peers from the Exception.", "the peers field has no effect when the Exception's finding is %s", e.GetFinding())
	}
}

// consentFormat is the log format that introduced Exceptions whose subject is in another namespace.
const consentFormat = 6

// isConsent reports whether d is an Exception that lets a document of another namespace use reserved addresses.
func (d *Document) isConsent() bool {
	key := exceptionKeyOf(d)
	return key.finding == FindingReservedAddress && key.subject.Namespace != d.Ref().Namespace
}

// exceptionKey identifies what an Exception allows.
type exceptionKey struct {
	finding string
	subject Ref // a service or, in namespace "mesh", a provider or the Mesh
}

func exceptionKeyOf(d *Document) exceptionKey {
	ref, _, err := ParseServicePort(d.GetException().GetSubject(), d.Ref().Namespace)
	if err != nil {
		return exceptionKey{}
	}
	return exceptionKey{d.GetException().GetFinding(), ref}
}

// exceptionsFor returns the Exceptions that permit a finding in a document. They are in the document's own namespace, in
// "mesh", or in the namespace of an external service's gateway. Package policy decides on which machines each applies.
func (c *setChecker) exceptionsFor(finding string, d *Document) []*Document {
	subject := d.Ref()
	via, _ := ParseRef(d.GetService().GetExternal().GetVia(), subject.Namespace) // an invalid name is reported elsewhere
	return slices.DeleteFunc(slices.Clone(c.exceptions[exceptionKey{finding, subject}]), func(e *Document) bool {
		namespace := e.Ref().Namespace
		return namespace != subject.Namespace && !(e.isConsent() && (namespace == MeshNamespace || namespace == via.Namespace))
	})
}

// hasException reports whether an Exception allows the given finding in a document. It ignores the Exception's
// expiration time and peers.
func (c *setChecker) hasException(finding string, d *Document) bool {
	return len(c.exceptionsFor(finding, d)) > 0
}

// rangeExcepted reports whether an Exception for a document allows at least one reserved address in a range.
func (c *setChecker) rangeExcepted(addresses netip.Prefix, d *Document) bool {
	return slices.ContainsFunc(c.exceptionsFor(FindingReservedAddress, d), func(e *Document) bool {
		return slices.ContainsFunc(e.GetException().GetPeers(), func(s string) bool {
			p, err := ParseCIDR(s)
			return err == nil && p.Overlaps(addresses)
		})
	})
}

// checkException reports an Exception whose subject is invalid or that has no effect. It does not check a subject
// in another namespace, whose owners must be able to add the subject later and to delete it at any time.
func (c *setChecker) checkException(d *Document, e *ztv1.Exception) {
	ref, port, err := ParseServicePort(e.GetSubject(), d.Ref().Namespace)
	if err != nil || ref.Namespace != d.Ref().Namespace {
		return
	}
	const path = "spec.subject"
	useless := func(why string) { c.report(d, codeNoUse, path, "", "the Exception has no effect, because %s", why) }
	switch finding := e.GetFinding(); {
	case finding == FindingPlaintext:
		w := c.workloads[ref]
		switch {
		case c.services[ref] != nil && !hasKnownPorts(w):
			c.report(d, codeNoWorkload, path, "Set subject to the workload that serves the port.", "%s is a Service, not a workload", ref)
		case w == nil:
			c.report(d, codeNoWorkload, path, c.similarName(ref, c.workloads), "workload %s does not exist", ref)
		case !w.hasProblemNear("spec") && port != "":
			if !slices.ContainsFunc(w.GetWorkload().GetServes(), func(p *ztv1.Port) bool { return p.GetName() == port }) {
				c.report(d, codeNoPort, path, portHint(port, w.knownPorts()), "workload %s has no port %s", ref, quote(port))
			}
		}
	case finding == FindingReservedAddress && c.credentials[ref] != nil && c.credentials[ref].GetCredential().GetOauth() != nil: // for the token endpoint
	case finding == FindingReservedAddress && c.gateways[ref] != nil:
		if g := c.gateways[ref]; g.GetEdgeGateway().GetAcme() == nil && !g.hasProblemNear("spec.acme") {
			useless("the gateway has no ACME server")
		}
	case finding == FindingReservedAddress && c.mesh != nil && ref == c.mesh.Ref():
		m := c.mesh.GetMesh()
		if m.GetTracing() == nil && !slices.ContainsFunc(m.GetFederation(), func(f *ztv1.FederatedTrustDomain) bool { return f.GetEndpoint() != nil }) {
			useless("the Mesh has no federated trust domain with a bundle endpoint, and no tracing collector")
		}
	case d.Ref().Namespace == MeshNamespace && finding != FindingPlaintextEgress:
		provider := c.findProvider(d, path, ref.Name)
		if provider == nil || provider.hasProblemNear("spec.jwks") {
			return
		}
		switch p := provider.GetIdentityProvider(); {
		case finding == FindingPlaintextJWKS && !isPlain(p.GetJwks().GetUri()) && !isPlain(p.GetIssuer()):
			useless("neither the provider's issuer nor its key URL uses plain HTTP")
		case finding == FindingReservedAddress && p.GetJwks().GetUri() == "" && !hasReservedHost(p.GetIssuer()): // a login calls the issuer
			useless("the provider's keys are defined inline instead of being fetched from a URL")
		}
	case finding == FindingPlaintextJWKS: // Parse has already reported that this Exception must be in the "mesh" namespace
	default:
		s := c.services[ref]
		switch {
		case s == nil:
			c.report(d, codeNoService, path, c.similarName(ref, c.services), "external service %s does not exist", ref)
		case s.hasProblemNear("spec"):
		case s.GetService().GetExternal() == nil:
			useless(ref.String() + " is not an external service")
		case finding == FindingPlaintextEgress && !s.GetService().GetExternal().GetTls().GetDisabled():
			useless(ref.String() + " already uses TLS")
		}
	}
}
