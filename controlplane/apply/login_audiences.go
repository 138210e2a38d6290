package apply

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

// takenAudiences returns a problem for each gateway that starts to use one of its provider's audiences as its client.
//
// Stored gateways, rollbacks and changes that add the audience to the provider get only a warning. A gateway can therefore
// never prevent a change to a provider, and files that an earlier version accepted together still apply.
func (f parsedFiles) takenAudiences(old, next *view.View) (out spec.Problems) {
	for _, d := range f.docs {
		login := d.GetEdgeGateway().GetLogin()
		if login == nil || f.restored {
			continue
		}
		if stored, ok := old.Document(d.Key()); ok {
			if before := stored.GetEdgeGateway().GetLogin(); before.GetProvider() == login.GetProvider() && before.GetClient() == login.GetClient() {
				continue
			}
		}
		isAudience := func(v *view.View) bool {
			p, ok := v.Index.Provider(login.GetProvider())
			return ok && slices.Contains(p.Audiences, login.GetClient())
		}
		if isAudience(old) && isAudience(next) {
			out = append(out, problemAt(d, "spec.login.client", spec.CodeLoginAudience,
				fmt.Sprintf("client %q is one of the audiences of provider %s, so the gateway's ID tokens would be valid bearer tokens", login.GetClient(), login.GetProvider()),
				"Register a separate client for the gateway, or ask an administrator to remove this one from the provider's audiences."))
		}
	}
	return out
}

// loginKeys returns the keys of the gateways and providers in the files, which are linted even if they have not changed.
func (f parsedFiles) loginKeys() (keys []spec.Key) {
	for _, d := range f.docs {
		if d.GetEdgeGateway().GetLogin() != nil || d.GetIdentityProvider() != nil {
			keys = append(keys, d.Key())
		}
	}
	return keys
}
