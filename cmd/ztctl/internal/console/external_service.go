package console

import (
	"cmp"
	"context"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// credentialsAge is how long the status of a Credential is reused. The servers ask each other for it.
const credentialsAge = 5 * time.Second

// external describes how calls reach an external service.
func (v *views) external(ctx context.Context, e *policy.External) *consolev1.ExternalRoute {
	out := &consolev1.ExternalRoute{Destinations: e.Destinations(), Ports: e.Ports, PortRanges: e.PortRanges.Strings(), Tls: "proxy"}
	switch {
	case e.Plaintext:
		out.Tls = "disabled"
	case e.Passthrough && e.Protocol == policy.TCP:
		out.Tls = "unverified"
	case e.Passthrough:
		out.Tls = "passthrough"
	}
	if e.Via != (spec.Ref{}) {
		out.Gateway = e.Via.String()
	}
	ref := cmp.Or(e.Credential, e.ClientCertificate)
	if ref == (spec.Ref{}) {
		return out
	}
	// After an error, the status is shown as unknown.
	list, _ := cached(ctx, v, "credential "+ref.String(), credentialsAge, func(ctx context.Context) (*ztv1.ListCredentialsResponse, error) {
		return v.api.ListCredentials(ctx, &ztv1.ListCredentialsRequest{Namespace: ref.Namespace, Name: ref.Name})
	})
	out.Credential = &ztv1.CredentialStatus{Credential: ref.String()}
	if found := list.GetCredentials(); len(found) == 1 {
		out.Credential = found[0]
	}
	return out
}
