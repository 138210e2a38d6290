package credentials_test

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestParse(t *testing.T) {
	header, oauth, aws := &policy.Credential{Type: spec.CredentialHeader, Prefix: "Bearer "}, &policy.Credential{Type: spec.CredentialOAuth}, &policy.Credential{Type: spec.CredentialAWS}
	const profile = "aws_access_key_id = ID\naws_secret_access_key = CANARY\n"
	for _, c := range []struct {
		credential       *policy.Credential
		raw, want, fails string
	}{
		{header, "CANARY\n", "CANARY", ""},
		{header, "\ufeffCANARY a=b\r\n", "CANARY a=b", ""},
		{header, "\n", "", "empty"},
		{header, "CANARY\n\n", "CANARY", ""},
		{header, "CANARY\r\n \t\r\n", "CANARY", ""},
		{header, "CANARY\n\nmore", "", "several lines"},
		{header, "\xff\xfeO\x00K\x00\r\x00\n\x00", "OK", ""},
		{header, "\xfe\xff\x00O\x00K", "OK", ""},
		{header, "O\x00K\x00", "OK", ""},
		{oauth, "\xff\xfeO\x00\x00\xd8", "", "UTF-8"},
		{header, "CANARY\r\nhost: elsewhere", "", "several lines"},
		{header, "CANARY\x00", "", "control character"},
		{header, "CANARY ", "", "space"},
		{header, "CANARYé", "", "ASCII"},
		{header, "\xffCANARY", "", "UTF-8"},
		{header, "Bearer CANARY", "", "prefix"},
		{header, strings.Repeat("CANARY", 3000), "", "larger"},
		{oauth, "CANARYé\n", "CANARYé", ""},
		{&policy.Credential{Type: spec.CredentialLoginClient}, "CANARYé\n", "CANARYé", ""},
		{&policy.Credential{Type: spec.CredentialCertificate}, "CANARY\n", "", "not PEM"},
		{aws, profile, "ID CANARY ", ""},
		{aws, "# comment=1\r\n[work]\r\nregion = eu-west-1\r\n" + profile, "ID CANARY ", ""},
		{aws, "[work]\naws_access_key_id=OTHER\n[default]\n" + profile, "ID CANARY ", ""},
		{aws, "export AWS_ACCESS_KEY_ID=\"ID\"\nexport AWS_SECRET_ACCESS_KEY='CANARY'\nAWS_SESSION_TOKEN=T==", "ID CANARY T==", ""},
		{aws, `{"Version": 1, "AccessKeyId": "ID", "SecretAccessKey": "CANARY", "SessionToken": "T"}`, "ID CANARY T", ""},
		{aws, `{"AccessKey": {"UserName": "a b", "AccessKeyId": "ID", "SecretAccessKey": "CANARY"}}`, "ID CANARY ", ""},
		{aws, "\ufeffAccess key ID,Secret access key\r\nID,CANARY\r\n\r\n", "ID CANARY ", ""},
		{aws, "User name,Password,Access key ID,Secret access key,Console login link\nci,\"a,=\",ID,CANARY,https://a.example", "ID CANARY ", ""},
		{aws, "sep=;\n\"Secret access key\";\"Access key ID\"\n\"CANARY\";\"ID\"\n;\n", "ID CANARY ", ""},
		{aws, "Access key ID,Secret access key\nID,CANARY\nOTHER,CANARY\n", "", "exactly one row"},
		{aws, "Access key ID,Secret access key\nID,CANARY,CANARY\n", "", "exactly one row"},
		{aws, "[a]\n" + profile + "[b]\n" + profile, "", "several AWS profiles"},
		{aws, profile + "AWS_ACCESS_KEY_ID=OTHER", "", "more than one"},
		{aws, `{"AccessKeyId": "ID", "SecretAccessKey": "CANARY\nrole_arn=x"}`, "", "space"},
		{aws, `{"AccessKeyId": CANARY}`, "", "JSON"},
		{aws, "CANARY", "", "needs an access key ID"},
	} {
		value, err := credentials.Parse(c.credential, []byte(c.raw), time.Now())
		if key := (&ztv1.AWSKey{}); err == nil && c.credential == aws && proto.Unmarshal(value, key) == nil {
			value = []byte(key.AccessKeyId + " " + string(key.SecretAccessKey) + " " + string(key.SessionToken))
		}
		if string(value) != c.want || (err == nil) != (c.fails == "") || err != nil && (!strings.Contains(err.Error(), c.fails) || strings.Contains(err.Error(), "CANARY")) {
			t.Errorf("%.60q: got %q and %v, want %q or an error with %q that quotes nothing", c.raw, value, err, c.want, c.fails)
		}
	}
}

func TestAWSExpiration(t *testing.T) {
	aws, end := &policy.Credential{Type: spec.CredentialAWS}, time.Date(2030, 1, 2, 3, 4, 5, 0, time.UTC)
	const lines, object = "aws_access_key_id = ID\naws_secret_access_key = S\naws_session_token = T\n", `"AccessKeyId": "ID", "SecretAccessKey": "S", "SessionToken": "T", "Expiration": `
	// Servers store this encoding, so it must not change.
	const stored = "\x0a\x02ID\x12\x01S\x1a\x01T\x22\x06\x08\xa5\xaa\xf5\x86\x07"
	for _, raw := range []string{
		`{"Credentials": {` + object + `"2030-01-02T03:04:05Z"}}`,
		`{"Version": 1, ` + object + `"2030-01-02T04:04:05+01:00"}`,
		`{` + object + `1893553445.0}`,
		`{` + object + `1893553445000}`,
		lines + "export AWS_CREDENTIAL_EXPIRATION=2030-01-02T03:04:05+00:00",
		lines + "AWS_SESSION_EXPIRATION='2030-01-02T03:04:05+0000'\nexpiration=2031-01-01T00:00:00Z",
		"[default]\n" + lines + "x_security_token_expires = 2030-01-02 03:04:05+00:00",
		lines + "aws_expiration = 2030-01-02 03:04:05 +0000 UTC",
		"Access key ID,Secret access key,Session token,Expiration\nID,S,T,2030-01-02T03:04:05.000Z",
	} {
		if value, err := credentials.Parse(aws, []byte(raw), end.Add(-time.Second)); string(value) != stored {
			t.Errorf("parsing %q before its expiration: got %q and %v, want %q", raw, value, err, stored)
		}
		if _, err := credentials.Parse(aws, []byte(raw), end); err == nil || !strings.Contains(err.Error(), "expired at 2030-01-02T03:04:05Z") {
			t.Errorf("parsing %q at its expiration: got %v, want an error with the time", raw, err)
		}
	}
	if _, err := credentials.Parse(aws, []byte("aws_access_key_id = ID\naws_secret_access_key = S\nexpiration = 2030-01-02T03:04:05Z"), end); err != nil {
		t.Errorf("parsing a permanent key beside a past date: got %v, want no error", err)
	}
	if key, err := credentials.ParseAWSKey(lines + "expiration = soon"); err != nil || key.ExpiresAt != nil {
		t.Errorf("parsing a key with an unreadable expiration: got %v and %v, want a key without an expiration", key.GetExpiresAt(), err)
	}
}
