package findings

import (
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// unverifiedEncryption reports a finding if the proxy forwards connections to an external service without checking
// that they use TLS.
func (a *auditor) unverifiedEncryption(d *spec.Document) {
	e, ok := a.Index.External(d.Ref())
	if !ok || !e.Passthrough || e.Protocol != policy.TCP {
		return
	}
	trusted := slices.Concat(labelled("destination", e.Destinations()), labelled("port", e.PortRanges.Strings()))
	for _, port := range e.Ports {
		trusted = append(trusted, fmt.Sprint("port ", port))
	}
	a.addAt(unverifiedEncryption, d, "spec.external.tls.passthrough", Finding{
		Message:  "the encryption of the connections to " + list(e.Destinations()) + " is unverified",
		Evidence: []string{"the proxy forwards these connections even if they do not start with a TLS handshake"},
		Fix: a.edit(d, "make the clients require and verify TLS, such as with sslmode=verify-full, and then add the finding to the baseline; "+
			"if the clients start with a TLS handshake, set protocol to http, so that the proxy enforces it"),
	}, trusted...)
}

// openWithoutWorkload reports the Workloads that refuse other destinations, if their pods would pass everything without them.
func (a *auditor) openWithoutWorkload() {
	mesh := spec.MeshOf(a.Docs)
	for _, d := range a.Docs {
		if d.GetWorkload().GetOtherDestinations() != "refuse" {
			continue
		}
		if account, hasPods := d.ServiceAccount(); hasPods && !spec.RefusesWithoutWorkload(mesh, account) {
			a.addAt(openWithoutWorkload, d, "spec.otherDestinations", Finding{
				Message:  "the workload refuses other destinations, but pods without a Workload in its namespace can call them",
				Evidence: []string{"refuseWithoutWorkload in the Mesh does not cover namespace " + d.Ref().Namespace},
				Fix:      Fix{"give every pod in the namespace a Workload, and add " + d.Ref().Namespace + " to refuseWithoutWorkload in the Mesh", "ztctl get mesh -o yaml"},
			})
		}
	}
}

// openEgress reports the egress gateways that have no list of destinations.
func (a *auditor) openEgress() {
	for _, d := range a.Docs {
		if e := d.GetEdgeGateway().GetEgress(); e != nil && len(e.GetDestinations()) == 0 {
			namespaces := sortedSet(append([]string{d.Ref().Namespace}, e.GetNamespaces()...))
			a.addAt(openEgress, d, "spec.egress", Finding{
				Message:  "the gateway forwards calls to any server that a Service lists",
				Evidence: []string{"egress.destinations is not set", "the Services of these namespaces may use the gateway: " + list(namespaces)},
				Fix:      a.edit(d, "list the servers that workloads may call in egress.destinations"),
			}, labelled("namespace", namespaces)...)
		}
	}
}

// unusedCredentials reports the Credentials that no workload may use.
func (a *auditor) unusedCredentials() {
	for _, d := range a.Docs {
		if d.GetCredential() == nil || a.Index.CredentialInUse(d.Ref(), a.Now) {
			continue
		}
		evidence := "no external service names the Credential"
		if spec.IsGatewayCredential(spec.CredentialType(d.GetCredential())) {
			evidence = "no EdgeGateway names the Credential"
		}
		if services := a.Index.CredentialServices(d.Ref()); services != nil {
			evidence = "no grant allows calls to " + services[0].String()
		}
		a.addAt(unusedCredential, d, "spec", Finding{
			Message: "no workload can use the credential", Evidence: []string{evidence},
			Fix: a.edit(d, "revoke the secret at its issuer, and remove the Credential"),
		})
	}
}

// unrestrictedSecrets reports the Credentials whose sources name no header, OAuth client or AWS service. Only the
// servers know the annotations of a Kubernetes Secret.
func (a *auditor) unrestrictedSecrets() {
	var paths []*ztv1.VaultPath
	for _, d := range a.Docs {
		paths = append(paths, d.GetMesh().GetVaultPaths()...)
	}
	secrets := map[string]bool{}
	if a.Cluster != nil {
		for _, status := range a.Cluster.Credentials {
			secrets[status.Credential] = status.UnrestrictedSecret
		}
	}
	for _, d := range a.Docs {
		c, ok := a.Index.Credential(d.Ref())
		if d.GetCredential() == nil || !ok || c.Use().IsZero() { // the other types have no settings
			continue
		}
		f := Finding{Message: c.Source.String() + " may be used with any header, OAuth client or AWS service"}
		switch i := slices.IndexFunc(paths, func(p *ztv1.VaultPath) bool {
			return spec.VaultPathCovers(p, c.Ref.Namespace, c.Source.Name) && p.Header == nil && p.Oauth == nil && p.Aws == nil
		}); {
		case c.Source.Kind == spec.SourceVault && i >= 0:
			f.Evidence = []string{"the entry for " + paths[i].Path + " in the Mesh's vaultPaths sets none of header, oauth and aws"}
			f.Fix = Fix{"as an admin, copy the Credential's " + c.Type + " field to that entry", "ztctl get mesh -o yaml"}
		case c.Source.Kind == spec.SourceKubernetes && secrets[c.Ref.String()]:
			f.Evidence = []string{"the Secret has none of the annotations ztmesh.dev/header, ztmesh.dev/oauth and ztmesh.dev/aws"}
			f.Fix = Fix{"copy the Credential's " + c.Type + " field, as JSON, to the Secret's annotation ztmesh.dev/" + c.Type, "ztctl credential list -n " + c.Ref.Namespace}
		default:
			continue
		}
		a.addAt(unrestrictedSecret, d, "spec.source", f, c.Source.String())
	}
}

// sharedProxyCredential reports a forward proxy whose Credential has no list of holders.
func (a *auditor) sharedProxyCredential() {
	for _, d := range a.Docs {
		if p := d.GetMesh().GetForwardProxy(); p.GetCredential() != "" && p.GetHolders() == nil {
			a.addAt(sharedProxyCredential, d, "spec.forwardProxy.credential", Finding{
				Message:  "any workload with a destination behind the forward proxy receives the credential mesh/" + p.GetCredential(),
				Evidence: []string{"forwardProxy.holders is not set"},
				Fix:      a.edit(d, "list your egress gateways in forwardProxy.holders, and set the via field of the external services"),
			})
		}
	}
}

// oldCredentials reports the values that are older than their Credentials' rotateAfter.
func (a *auditor) oldCredentials() {
	for _, status := range a.Cluster.Credentials {
		ref, err := spec.ParseRef(status.Credential, "")
		if err != nil || status.Version == 0 {
			continue
		}
		c, ok := a.Index.Credential(ref)
		d := a.byKey[spec.Key{Kind: spec.KindCredential, Namespace: ref.Namespace, Name: ref.Name}]
		age := a.Now.Sub(status.SetAt.AsTime())
		if !ok || d == nil || age <= c.RotateAfter {
			continue
		}
		if spec.IsKeyPairCredential(c.Type) && d.GetCredential().GetRotateAfter() == nil {
			continue // a certificate expires, and the status warns about that
		}
		fix := Fix{"create a new secret at its issuer, set it, and revoke the old secret", "ztctl credential set " + status.Credential}
		if d.GetCredential().GetSource() != nil {
			fix = Fix{"create a new secret at its issuer, store it in " + c.Source.String() + ", and revoke the old secret", "ztctl credential list -n " + ref.Namespace}
		}
		a.addAt(oldCredential, d, "spec", Finding{
			Message:  "the value has not changed for more than " + spec.FormatDuration(c.RotateAfter),
			Evidence: []string{fmt.Sprintf("the value was set at %s, %s ago", timeText(status.SetAt.AsTime()), spec.FormatDuration(age.Truncate(time.Second)))},
			Fix:      fix,
		}, fmt.Sprint("version ", status.Version))
	}
}

// unacceptedExternal reports a finding if a grant opens an external service to workloads in other namespaces
// that have not accepted the service.
func (a *auditor) unacceptedExternal(d *spec.Document) {
	var services, callers, confined, namespaces, evidence []string
	for _, o := range a.openings[d.Ref()] {
		refs := a.Index.UnacceptedCallers(o.service, o.Callers, a.Now)
		if refs == nil {
			continue
		}
		e, _ := a.Index.External(o.service) // only an external service has such callers
		services = append(services, o.service.String())
		evidence = append(evidence, fmt.Sprintf("%s receives the calls to the proxy's port %d for %s, unless the host has another use", o.service, spec.EgressPort, list(e.Hosts)))
		for _, ref := range refs {
			callers, namespaces = append(callers, ref.String()), append(namespaces, ref.Namespace)
			if w, ok := a.Index.Workload(ref); ok && w.Intercept == (policy.Interception{Mode: policy.InterceptAll, RefuseOthers: true}) {
				confined = append(confined, ref.String())
			}
		}
	}
	if services == nil {
		return
	}
	if confined != nil {
		evidence = append(evidence, fmt.Sprintf("\"otherDestinations: refuse\" does not prevent these calls from %s", list(confined)))
	}
	a.addAt(unacceptedExternal, d, "spec.from", Finding{
		Message:  fmt.Sprintf("the external service %s is open to %s without the callers' acceptance", list(services), list(callers)),
		Evidence: evidence,
		Affects:  sortedSet(namespaces),
		Fix: a.edit(d, "remove the callers from the grant, or have each caller's namespace decide: to accept the service, add %[1]s to "+
			"acceptExternal in the Workload; to close the access, add a Block that lists the callers in workloads and %[1]s in services", list(services)),
	}, slices.Concat(a.accessOf(d), labelled("confined", confined))...)
}
