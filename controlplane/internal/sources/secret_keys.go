package sources

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// awsKeys maps the usual names of the parts of an AWS access key, in lowercase, to their environment variables.
var awsKeys = map[string]string{
	"aws_access_key_id": "AWS_ACCESS_KEY_ID", "access_key_id": "AWS_ACCESS_KEY_ID", "access_key": "AWS_ACCESS_KEY_ID",
	"aws_secret_access_key": "AWS_SECRET_ACCESS_KEY", "secret_access_key": "AWS_SECRET_ACCESS_KEY", "secret_key": "AWS_SECRET_ACCESS_KEY",
	"aws_session_token": "AWS_SESSION_TOKEN", "session_token": "AWS_SESSION_TOKEN",
	"aws_credential_expiration": "AWS_CREDENTIAL_EXPIRATION", "aws_expiration": "AWS_CREDENTIAL_EXPIRATION", "expiration": "AWS_CREDENTIAL_EXPIRATION",
	"aws_session_expiration": "AWS_CREDENTIAL_EXPIRATION", "x_security_token_expires": "AWS_CREDENTIAL_EXPIRATION",
}

// certificateKeys lists the usual keys of a certificate and its private key: those of a Kubernetes TLS Secret, of Vault's
// PKI engine, of Certbot, and the obvious ones.
var certificateKeys = [][2]string{{"tls.crt", "tls.key"}, {"certificate", "private_key"}, {"fullchain.pem", "privkey.pem"}, {"cert", "key"}}

// selectValue returns the Credential's value among the keys of a secret.
func selectValue(c *policy.Credential, data map[string][]byte) ([]byte, error) {
	keys, key := slices.Sorted(maps.Keys(data)), c.Source.Key
	if spec.IsKeyPairCredential(c.Type) {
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
