package sources

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestSelectCertificate(t *testing.T) {
	for name, test := range map[string]struct {
		key         string
		data        map[string][]byte
		want, fails string
	}{
		"TLS Secret":   {"", map[string][]byte{"ca.crt": []byte("R"), "tls.crt": []byte("C"), "tls.key": []byte("K")}, "C\nK", ""},
		"named chain":  {"tls.crt", map[string][]byte{"tls.crt": []byte("C"), "tls.key": []byte("K")}, "C\nK", ""},
		"Vault":        {"", map[string][]byte{"certificate": []byte("C"), "private_key": []byte("K")}, "C\nK", ""},
		"only key":     {"", map[string][]byte{"pem": []byte("CK")}, "CK", ""},
		"named bundle": {"pem", map[string][]byte{"pem": []byte("CK"), "tls.crt": []byte("x"), "tls.key": []byte("y")}, "CK", ""},
		"not issued":   {"", map[string][]byte{"tls.crt": nil, "tls.key": []byte("K")}, "", "no certificate"},
	} {
		value, err := selectValue(&policy.Credential{Type: spec.CredentialCertificate, Source: policy.CredentialSource{Key: test.key}}, test.data)
		if checkWithdrawal(t, name, err, test.fails); string(value) != test.want {
			t.Errorf("%s: got %q, want %q", name, value, test.want)
		}
	}
}

func TestSelectAWSExpiration(t *testing.T) {
	data := map[string][]byte{"access_key": []byte("ID"), "expiration": []byte("2030-01-02T03:04:05Z\n"), "note": []byte("x"), "secret_key": []byte("S")}
	const want = "AWS_ACCESS_KEY_ID=ID\nAWS_CREDENTIAL_EXPIRATION=2030-01-02T03:04:05Z\nAWS_SECRET_ACCESS_KEY=S\n"
	if value, err := selectValue(&policy.Credential{Type: spec.CredentialAWS}, data); string(value) != want {
		t.Errorf("selecting an AWS key: got %q and %v, want %q", value, err, want)
	}
}
