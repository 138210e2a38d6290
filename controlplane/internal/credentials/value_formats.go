package credentials

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// MaxValue is the size limit of a value other than a certificate, in bytes.
const MaxValue = 16 << 10

// Parse checks a value as a user or a source provides it, and returns the form that is stored.
func Parse(c *policy.Credential, raw []byte, now time.Time) ([]byte, error) {
	if c.Type == spec.CredentialCertificate {
		return parseCertificate(c, raw, now)
	}
	if len(raw) > MaxValue {
		return nil, fmt.Errorf("the value is larger than %d bytes", MaxValue)
	}
	if !utf8.Valid(raw) {
		return nil, errors.New("the value is not UTF-8 text; save it as UTF-8, or encode it as the API requires")
	}
	text := strings.TrimPrefix(string(raw), "\ufeff") // some editors start a file with a byte order mark
	if c.Type == spec.CredentialAWS {
		key, err := ParseAWSKey(text)
		if err != nil {
			return nil, err
		}
		return proto.MarshalOptions{Deterministic: true}.Marshal(key)
	}
	if line, ok := strings.CutSuffix(text, "\n"); ok {
		text = strings.TrimSuffix(line, "\r")
	}
	inHeader := c.Type == spec.CredentialHeader
	switch {
	case text == "":
		return nil, errors.New("the value is empty")
	case strings.ContainsAny(text, "\r\n"):
		return nil, errors.New("the value has several lines; provide only the secret, on one line")
	case strings.ContainsFunc(text, unicode.IsControl):
		return nil, errors.New("the value contains a control character")
	case text != strings.TrimSpace(text):
		return nil, errors.New("the value starts or ends with a space; remove the space")
	case inHeader && strings.ContainsFunc(text, func(r rune) bool { return r > '~' }):
		return nil, errors.New("the value contains a character that is not allowed in a header; use only printable ASCII characters")
	case inHeader && strings.HasSuffix(c.Prefix, " ") && strings.HasPrefix(text, c.Prefix):
		return nil, fmt.Errorf("the value starts with the Credential's prefix %q, which the proxy adds itself; provide the value without it", c.Prefix)
	}
	return []byte(text), nil
}

// errAWSFormat is returned for an AWS key that lacks a required part.
var errAWSFormat = errors.New("an AWS key needs an access key ID and a secret access key; provide one profile of a shared credentials file, " +
	"lines of the form AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=..., or the JSON output of \"aws configure export-credentials\"")

// ParseAWSKey parses an AWS access key in one of these formats:
//   - a shared credentials file that has one profile, or a profile named "default"
//   - lines of the form NAME=value, optionally preceded by "export"
//   - the JSON output of "aws configure export-credentials", "aws iam create-access-key" or "aws sts assume-role"
func ParseAWSKey(text string) (*ztv1.AWSKey, error) {
	read := awsLines
	if strings.HasPrefix(strings.TrimSpace(text), "{") {
		read = awsJSON
	}
	fields, err := read(text)
	if err != nil {
		return nil, err
	}
	return AWSKeyOf(fields)
}

// AWSKeyOf returns the access key in a set of named fields, such as the keys of a Kubernetes Secret. It ignores the
// case of the names, their punctuation and the prefix "aws".
func AWSKeyOf(fields map[string]string) (*ztv1.AWSKey, error) {
	parts := map[string]string{}
	for name, value := range fields {
		name = strings.TrimPrefix(strings.NewReplacer("_", "", "-", "").Replace(strings.ToLower(name)), "aws")
		name = cmp.Or(map[string]string{"accesskey": "accesskeyid", "secretkey": "secretaccesskey", "securitytoken": "sessiontoken"}[name], name)
		if name != "accesskeyid" && name != "secretaccesskey" && name != "sessiontoken" {
			continue
		}
		value = strings.TrimSpace(value)
		if other, twice := parts[name]; twice && other != value {
			return nil, errors.New("the value contains more than one AWS key")
		}
		// The agent writes the parts to a credentials file, in which a line break would start another setting.
		if strings.ContainsFunc(value, func(r rune) bool { return r <= ' ' || r > '~' }) {
			return nil, errors.New("a part of the AWS key contains a space or a character that is not printable ASCII")
		}
		parts[name] = value
	}
	if parts["accesskeyid"] == "" || parts["secretaccesskey"] == "" {
		return nil, errAWSFormat
	}
	return &ztv1.AWSKey{AccessKeyId: parts["accesskeyid"], SecretAccessKey: []byte(parts["secretaccesskey"]), SessionToken: []byte(parts["sessiontoken"])}, nil
}

func awsJSON(text string) (map[string]string, error) {
	var object map[string]any
	if json.Unmarshal([]byte(text), &object) != nil {
		return nil, errors.New("the AWS key starts like JSON, but is not a valid JSON object") // the cause would quote the value
	}
	for _, wrapper := range []string{"AccessKey", "Credentials"} {
		if inner, ok := object[wrapper].(map[string]any); ok {
			object = inner
		}
	}
	fields := map[string]string{}
	for name, value := range object {
		if s, ok := value.(string); ok {
			fields[name] = s
		}
	}
	return fields, nil
}

func awsLines(text string) (map[string]string, error) {
	profiles, profile := map[string]map[string]string{}, "default"
	for line := range strings.Lines(text) {
		line = strings.TrimSpace(line)
		name, value, assigns := strings.Cut(strings.TrimPrefix(line, "export "), "=")
		switch {
		case strings.HasPrefix(line, "["):
			profile = strings.TrimSpace(strings.Trim(line, "[]"))
		case assigns && line[0] != '#' && line[0] != ';':
			if profiles[profile] == nil {
				profiles[profile] = map[string]string{}
			}
			profiles[profile][strings.TrimSpace(name)] = strings.Trim(strings.TrimSpace(value), `"'`)
		}
	}
	if len(profiles) > 1 && profiles["default"] == nil {
		return nil, errors.New("the file has several AWS profiles, and none is named default; provide only the profile that the Credential should use")
	}
	if len(profiles) == 1 {
		for _, only := range profiles {
			return only, nil
		}
	}
	return profiles["default"], nil
}

// header returns the complete header value of a header Credential.
func header(c *policy.Credential, value []byte) []byte { return append([]byte(c.Prefix), value...) }
