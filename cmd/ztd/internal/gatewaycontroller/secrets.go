package gatewaycontroller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/validation"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
)

const (
	accessName     = "ztd-gateway-certificates" // the Role and the RoleBinding
	serversAccount = "ztd"
	tlsType        = "kubernetes.io/tls"

	// Secrets are polled, because a watch would need permission to list all of them.
	missingSecretPoll = 2 * time.Second
	knownSecretPoll   = 30 * time.Second
)

// reference is a permitted reference from a Gateway to a Secret.
type reference struct {
	gateway *gwv1.Gateway
	class   *gwv1.GatewayClass
	secret  string
}

// secretsOf returns the Secrets that the HTTPS listeners of a Gateway reference.
func secretsOf(g *gwv1.Gateway) (out []spec.Key) {
	for _, l := range g.Spec.Listeners {
		if l.Protocol != gwv1.HTTPSProtocolType || l.TLS == nil {
			continue
		}
		for _, r := range l.TLS.CertificateRefs {
			if (r.Group == nil || *r.Group == "") && (r.Kind == nil || *r.Kind == "Secret") && len(validation.IsDNS1123Subdomain(string(r.Name))) == 0 {
				out = append(out, spec.Key{Kind: "Secret", Namespace: string(*cmp.Or(r.Namespace, new(gwv1.Namespace(g.Namespace)))), Name: string(r.Name)})
			}
		}
	}
	return out
}

// references returns the references to the Secrets of the worker's namespace.
func (w *worker) references() (out []reference) {
	if !w.watches(w.namespace) {
		return nil
	}
	grants := list[gwv1.ReferenceGrant](w.grants)
	for _, g := range list[gwv1.Gateway](w.gateways) {
		class := get[gwv1.GatewayClass](w.classes, string(g.Spec.GatewayClassName))
		if class == nil || class.Spec.ControllerName != gatewayapi.ControllerName || w.excluded(g.Namespace) || !w.watches(g.Namespace) {
			continue
		}
		for _, secret := range secretsOf(g) {
			if secret.Namespace == w.namespace && gatewayapi.Permits(grants, spec.Key{Kind: "Gateway", Namespace: g.Namespace, Name: g.Name}, secret) {
				out = append(out, reference{g, class, secret.Name})
			}
		}
	}
	return out
}

func (w *worker) reconcileAccess(ctx context.Context) (time.Duration, error) {
	references := w.references()
	if err := w.verifySecrets(ctx, references); err != nil {
		return 0, err // the servers would erase a certificate that the Role omitted
	}
	var pause time.Duration
	owners := map[string]metav1.OwnerReference{} // uninstalling the chart deletes the class, and thus the access
	for _, r := range references {
		if w.verified[r.secret].IsZero() {
			pause = missingSecretPoll
			w.warn(ctx, r.gateway, "SecretMissing", fmt.Sprintf("there is no Secret %s/%s of the type %s; create it, or correct the listener's certificateRefs", w.namespace, r.secret, tlsType))
			continue
		}
		pause = cmp.Or(pause, knownSecretPoll)
		owners[r.class.Name] = metav1.OwnerReference{APIVersion: gwv1.GroupVersion.String(), Kind: "GatewayClass", Name: r.class.Name, UID: r.class.UID}
	}
	if len(owners) == 0 { // a Role without resourceNames would cover every Secret
		return pause, w.revokeAccess(ctx)
	}
	return pause, w.grantAccess(ctx, slices.SortedFunc(maps.Values(owners), func(a, b metav1.OwnerReference) int { return cmp.Compare(a.Name, b.Name) }))
}

// verifySecrets sets w.verified to the referenced Secrets that have the TLS type.
func (w *worker) verifySecrets(ctx context.Context, references []reference) error {
	if role := get[metadata](w.access["Role"], w.namespace+"/"+accessName); role == nil || role.ResourceVersion != w.applied["Role"].version {
		clear(w.verified) // another replica may have seen that a Secret is gone
	}
	verified := map[string]time.Time{}
	for _, r := range references {
		verified[r.secret] = w.verified[r.secret]
	}
	for name, at := range verified {
		if time.Since(at) < knownSecretPoll {
			continue
		}
		switch secret, err := w.resource("Secret").Get(ctx, name, metav1.GetOptions{}); {
		case err == nil && secret.Object["type"] == tlsType:
			verified[name] = time.Now()
		case err == nil, apierrors.IsNotFound(err):
			delete(verified, name)
		default:
			return w.failure("read", "Secret", name, err)
		}
	}
	w.verified = verified
	return nil
}

// grantAccess lets the servers read the verified Secrets, of which there must be at least one.
func (w *worker) grantAccess(ctx context.Context, owners []metav1.OwnerReference) error {
	var names []any
	for _, name := range slices.Sorted(maps.Keys(w.verified)) {
		names = append(names, name)
	}
	role := fields{"kind": "Role", "rules": []any{fields{"apiGroups": []any{""}, "resources": []any{"secrets"}, "resourceNames": names, "verbs": []any{"get"}}}}
	binding := fields{
		"kind": "RoleBinding", "roleRef": fields{"apiGroup": rbacGroup, "kind": "Role", "name": accessName},
		"subjects": []any{fields{"kind": "ServiceAccount", "namespace": w.Namespace, "name": serversAccount}},
	}
	for _, o := range []*object{{Object: role}, {Object: binding}} {
		o.SetAPIVersion(rbacGroup + "/v1")
		o.SetName(accessName)
		o.SetLabels(map[string]string{managerLabel: manager})
		o.SetOwnerReferences(owners)
		if err := w.apply(ctx, o, gatewayapi.IsManaged); err != nil {
			return err
		}
	}
	return nil
}

func (w *worker) revokeAccess(ctx context.Context) (err error) {
	for _, store := range w.access {
		if o := get[metadata](store, w.namespace+"/"+accessName); o != nil && gatewayapi.IsManaged(o) {
			err = errors.Join(err, w.remove(ctx, o))
		}
	}
	return err
}
