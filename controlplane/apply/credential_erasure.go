package apply

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// credentialChecks returns what a plan does to the credential values of st, which must have the documents that the
// plan builds on. Values can be set while a plan is validated, so the checks are computed again when it is submitted.
func (a *Applier) credentialChecks(p *plan, st *state.State) []*logv1.CredentialCheck {
	if p.proposal != nil || onlyBlocks(p.changed) {
		return nil
	}
	return credentials.Checks(st, p.old.Index, p.next.Index, p.namespaces(), a.cfg.Readable(credentials.KeptValues) == nil)
}

const failingCalls = "calls that need the value fail with status 503"

// withoutValue describes the effect of a missing value for the Credentials of gateways, by type.
var withoutValue = map[string]string{
	spec.CredentialCertificate: "HTTPS connections to the certificate's hosts fail",
	spec.CredentialLoginClient: "nobody can log in at the gateways that use it",
}

// erasures returns a warning for each secret that the plan erases, suspends or withholds from a host.
func (p *plan) erasures() []*ztv1.Problem {
	var out spec.Problems
	warn := func(k spec.Key, message, hint string) {
		out = append(out, spec.Problem{Code: spec.CodeValueErased, Document: k, Path: k.String(), Message: "this change erases " + message, Hint: hint})
	}
	for _, check := range p.checks {
		ref, _ := spec.ParseRef(check.Credential, "")
		k := spec.Key{Kind: spec.KindCredential, Namespace: ref.Namespace, Name: ref.Name}
		if check.Erase != "" {
			warn(k, fmt.Sprintf("the value of credential %s, because %s", ref, check.Erase), p.afterErasure(ref))
		} else if message, hint := p.suspension(ref, check); message != "" {
			out = append(out, spec.Problem{Code: valuebinding.CodeExceeded, Document: k, Path: k.String(), Message: message, Hint: hint})
		}
	}
	for _, k := range p.changed {
		if keys := p.erasedACMEKeys(k); keys != "" {
			warn(k, keys, "No rollback restores an erased key. A gateway needs new certificates instead, which count toward the CA's rate limits.")
		}
	}
	return apierr.Problems(out)
}

// suspension describes where the plan stops a kept value from being sent. Both results are empty if there is no such place.
func (p *plan) suspension(ref spec.Ref, check *logv1.CredentialCheck) (message, hint string) {
	if check.Binding == nil || check.Undo {
		return "", ""
	}
	old, _ := p.old.Index.Binding(ref)
	next, _ := p.next.Index.Binding(ref)
	before, after := credentials.Compare(check.Binding, old), credentials.Compare(check.Binding, next)
	c, _ := p.next.Index.Credential(ref)
	hint = fmt.Sprintf("To use it with the new settings, run \"ztctl credential set %s\" after the change.", ref)
	if c.Source.Kind != spec.SourceSet {
		hint = fmt.Sprintf("The servers read a value from %s if that source authorizes the new settings.", c.Source)
	}
	if old.Source == spec.SourceSet && c.Source.Kind != spec.SourceSet {
		hint += " The value that you set is then kept for one day."
	}
	switch {
	case after.Suspended:
		return fmt.Sprintf("this change leaves the value of credential %s suspended, because %s", ref, after.Reason),
			fmt.Sprintf("Undoing the change restores the value. %s Until then, %s.", hint, cmp.Or(withoutValue[c.Type], failingCalls))
	case slices.ContainsFunc(after.Unbound, func(host string) bool { return !slices.Contains(before.Unbound, host) }):
		return fmt.Sprintf("the value of credential %s is not sent to %s, because %s", ref, phrase.List(after.Unbound, 5), after.Reason),
			"The value keeps working for the other hosts. " + hint
	}
	return "", ""
}

// afterErasure explains how a Credential gets a value again after the plan has erased its value.
func (p *plan) afterErasure(ref spec.Ref) string {
	const final = "No rollback restores the value."
	old, existed := p.old.Index.Credential(ref)
	sourced := existed && old.Source.Kind != spec.SourceSet
	switch c, stays := p.next.Index.Credential(ref); {
	case !stays && sourced:
		return fmt.Sprintf("%s If you restore the Credential, the servers read %s again.", final, old.Source)
	case !stays:
		return fmt.Sprintf("%s If you restore the Credential, run \"ztctl credential set %s\".", final, ref)
	case c.Source.Kind == spec.SourceSet:
		return fmt.Sprintf("%s Run \"ztctl credential set %s\" after the change. Until then, %s.", final, ref, cmp.Or(withoutValue[c.Type], failingCalls))
	default:
		return fmt.Sprintf("%s The servers read a value from %s if that source authorizes the new settings.", final, c.Source)
	}
}

// erasedACMEKeys describes the ACME keys that are lost because the plan changes a document, or returns "" if none is.
func (p *plan) erasedACMEKeys(k spec.Key) string {
	if k.Kind != spec.KindEdgeGateway || p.proposal != nil {
		return ""
	}
	ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
	_, stays := p.next.Document(k)
	ca, hasCA := p.next.Index.ACME(ref)
	var keys []string
	for account := range p.on.ACMEAccounts(ref.String()) {
		if !stays || hasCA && account.Directory != ca.Directory {
			keys = append(keys, "the account at "+account.Directory)
		}
	}
	cause := "its ACME directory changes"
	if !stays {
		cause = "the EdgeGateway is deleted"
		for c := range p.on.ACMECertificates(ref.String()) {
			if len(c.SealedKey) > 0 {
				keys = append(keys, "the certificate for "+c.Host)
			}
		}
	}
	if len(keys) == 0 {
		return ""
	}
	return fmt.Sprintf("ACME keys of gateway %s (%s), because %s", ref, phrase.List(keys, 10), cause)
}
