package sources

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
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
	if f.cfg.Vault.API == "" {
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

// awsKeys maps the usual names of the parts of an AWS access key, in lowercase, to their environment variables.
var awsKeys = map[string]string{
	"aws_access_key_id": "AWS_ACCESS_KEY_ID", "access_key_id": "AWS_ACCESS_KEY_ID", "access_key": "AWS_ACCESS_KEY_ID",
	"aws_secret_access_key": "AWS_SECRET_ACCESS_KEY", "secret_access_key": "AWS_SECRET_ACCESS_KEY", "secret_key": "AWS_SECRET_ACCESS_KEY",
	"aws_session_token": "AWS_SESSION_TOKEN", "session_token": "AWS_SESSION_TOKEN",
}

// certificateKeys lists the usual keys of a certificate and its private key: those of a Kubernetes TLS Secret, of Vault's
// PKI engine, of Certbot, and the obvious ones.
var certificateKeys = [][2]string{{"tls.crt", "tls.key"}, {"certificate", "private_key"}, {"fullchain.pem", "privkey.pem"}, {"cert", "key"}}

// selectValue returns the Credential's value among the keys of a secret.
func selectValue(c *policy.Credential, data map[string][]byte) ([]byte, error) {
	keys, key := slices.Sorted(maps.Keys(data)), c.Source.Key
	if c.Type == spec.CredentialCertificate {
		for _, pair := range certificateKeys {
			if chain, private := data[pair[0]], data[pair[1]]; len(chain) > 0 && len(private) > 0 && (key == "" || key == pair[0]) {
				return slices.Concat(chain, []byte("\n"), private), nil
			}
		}
		if key == "" && len(keys) != 1 {
			return nil, withdrawf("store them under the keys tls.crt and tls.key, or set the source's key to a key that holds both",
				"the secret has no certificate with its private key")
		}
	}
	if key == "" && len(keys) == 1 {
		key = keys[0]
	}
	value := data[key]
	if key == "" && c.Type == spec.CredentialAWS {
		for _, k := range keys {
			if variable := awsKeys[strings.ToLower(k)]; variable != "" {
				value = fmt.Appendf(value, "%s=%s\n", variable, strings.TrimSpace(string(data[k])))
			}
		}
	}
	if len(value) == 0 {
		return nil, withdrawf("set the source's key to one of the secret's keys: "+strings.Join(keys, ", "), "the secret has no value under the key %q", key)
	}
	return value, nil
}
