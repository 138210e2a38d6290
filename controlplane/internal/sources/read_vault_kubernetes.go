package sources

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/vault"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The annotations with which a Kubernetes Secret authorizes the use of its value.
const (
	hostsAnnotation     = "ztmesh.dev/hosts"
	viaAnnotation       = "ztmesh.dev/via"
	customTLSAnnotation = "ztmesh.dev/custom-tls"
)

// SecretReader returns the data and the annotations of a Kubernetes Secret. Both maps are nil if the Secret does not
// exist or the server may not read it.
type SecretReader func(ctx context.Context, cluster, namespace, name string) (data map[string][]byte, annotations map[string]string, err error)

// reading is a value that its source authorizes for a binding.
type reading struct {
	value   []byte
	changed time.Time // zero if unknown
	// unrestricted is true if the value comes from a Secret that allows every header, OAuth client and AWS service.
	unrestricted bool
}

func (f *Follower) readVault(ctx context.Context, mesh *ztv1.Mesh, c *policy.Credential, b policy.Binding) (reading, error) {
	if err := checkVaultPaths(mesh, c, b); err != nil {
		return reading{}, err
	}
	if f.cfg.Vault == nil {
		return reading{}, errors.New("the leader runs without --vault")
	}
	secret, err := f.cfg.Vault.ReadKV(ctx, c.Source.Name)
	if errors.Is(err, vault.ErrNoSecret) {
		return reading{}, withdrawf("create the secret with: vault kv put "+c.Source.Name+" KEY=-", "%v", err)
	}
	if err != nil {
		return reading{}, err
	}
	value, err := selectValue(c, secret.Data)
	return reading{value: value, changed: secret.Created}, err
}

// checkVaultPaths returns a withdrawal unless one entry of the Mesh's vaultPaths authorizes the whole binding.
func checkVaultPaths(mesh *ztv1.Mesh, c *policy.Credential, b policy.Binding) error {
	err := withdrawf("ask an administrator to add the path, the namespace and the hosts to the Mesh's vaultPaths",
		"the Mesh does not let the namespace %s use the Vault path %s", c.Ref.Namespace, c.Source.Name)
	for i, p := range mesh.GetVaultPaths() {
		if !spec.VaultPathCovers(p, c.Ref.Namespace, c.Source.Name) {
			continue
		}
		entry := fmt.Sprintf("the Mesh's vaultPaths[%d].", i)
		use := &ztv1.Credential{Header: p.Header, Oauth: p.Oauth, Aws: p.Aws}
		if err = (permit{p.Hosts, p.Via, p.CustomTls, use, settingNames{entry + "hosts", entry + "via", entry + "customTLS", entry}}).check(b); err == nil {
			return nil
		}
	}
	return err
}

func (f *Follower) readKubernetes(ctx context.Context, mesh *ztv1.Mesh, c *policy.Credential, b policy.Binding) (reading, error) {
	cluster, namespace := c.Source.Cluster, c.Ref.Namespace
	if owner := spec.PodsBelongTo(mesh, cluster, namespace); owner != namespace {
		return reading{}, withdrawf("use another source", "the Kubernetes namespace %s belongs to the mesh namespace %s", namespace, owner)
	}
	if c.Derived {
		return f.readListenerSecret(ctx, c, b)
	}
	data, annotations, err := f.cfg.Secrets(ctx, cluster, namespace, c.Source.Name)
	if err != nil {
		return reading{}, err
	}
	hosts := strings.Fields(strings.ReplaceAll(annotations[hostsAnnotation], ",", " "))
	if len(hosts) == 0 { // one message for all cases, so that an editor cannot find out which other Secrets exist
		return reading{}, withdrawf(
			"list the namespace in the chart's value credentials.namespaces, create the Secret, and run: "+
				fmt.Sprintf("kubectl annotate secret -n %s %s %s=%s", namespace, c.Source.Name, hostsAnnotation, strings.Join(c.Hosts, ",")),
			"the servers find no Secret %s/%s with the annotation %s", namespace, c.Source.Name, hostsAnnotation)
	}
	use, err := annotatedUse(annotations)
	if err != nil {
		return reading{}, err
	}
	const the = "the Secret's annotation "
	names := settingNames{the + hostsAnnotation, the + viaAnnotation, the + customTLSAnnotation, the + useAnnotation}
	p := permit{hosts, annotations[viaAnnotation], annotations[customTLSAnnotation] == "true", use, names}
	if err := p.check(b); err != nil {
		return reading{}, err
	}
	value, err := selectValue(c, data)
	return reading{value: value, unrestricted: !p.restrictsUse()}, err
}

// readListenerSecret reads the Secret of a derived Credential. The Gateway's reference authorizes the use, so the Secret
// needs no annotation.
func (f *Follower) readListenerSecret(ctx context.Context, c *policy.Credential, b policy.Binding) (reading, error) {
	namespace, name, qualified := strings.Cut(c.Source.Name, "/")
	if !qualified {
		namespace, name = c.Ref.Namespace, c.Source.Name
	}
	data, annotations, err := f.cfg.Secrets(ctx, c.Source.Cluster, namespace, name)
	if err != nil {
		return reading{}, err
	}
	if len(data["tls.crt"]) == 0 || len(data["tls.key"]) == 0 {
		return reading{}, withdrawf("create the Secret with the type kubernetes.io/tls, and check that the Deployment ztd-gateway-controller is running",
			"the servers find no TLS Secret %s/%s", namespace, name)
	}
	p := permit{hosts: c.Hosts, via: annotations[viaAnnotation], names: settingNames{via: "the Secret's annotation " + viaAnnotation}}
	if err := p.check(b); err != nil {
		return reading{}, err
	}
	value, err := selectValue(c, data)
	return reading{value: value}, err
}
