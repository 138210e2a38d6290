package credentials

import (
	"cmp"
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// MaxValue is the size limit of a value other than a certificate, in bytes.
const MaxValue = 16 << 10

// Parse checks a value as a user or a source provides it, and returns the form that is stored.
func Parse(c *policy.Credential, raw []byte, now time.Time) ([]byte, error) {
	raw = textfile.FromUTF16(raw)
	if spec.IsKeyPairCredential(c.Type) {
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
		if end := key.ExpiresAt.AsTime(); key.ExpiresAt != nil && !now.Before(end) {
			return nil, fmt.Errorf("the AWS session expired at %s; provide current credentials", end.Format(time.RFC3339))
		}
		return proto.MarshalOptions{Deterministic: true}.Marshal(key)
	}
	if i := strings.IndexAny(text, "\r\n"); i >= 0 && strings.TrimSpace(text[i:]) == "" { // only blank lines follow
		text = text[:i]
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
	"lines of the form AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=..., the CSV file from the AWS console, or the JSON output of \"aws configure export-credentials\"")

// ParseAWSKey parses an AWS access key in one of these formats:
//   - a shared credentials file that has one profile, or a profile named "default"
//   - lines of the form NAME=value, optionally preceded by "export"
//   - the JSON output of "aws configure export-credentials", "aws iam create-access-key" or "aws sts assume-role"
//   - the CSV file that the AWS console offers for download
func ParseAWSKey(text string) (*ztv1.AWSKey, error) {
	read := awsLines
	if strings.HasPrefix(strings.TrimSpace(text), "{") {
		read = awsJSON
	} else if rows := awsTable(text); rows != nil {
		return awsKeyInTable(rows)
	}
	fields, err := read(text)
	if err != nil {
		return nil, err
	}
	return AWSKeyOf(fields)
}

// plainAWSName returns a field name in lowercase, without punctuation and the prefix "aws".
func plainAWSName(name string) string {
	return strings.TrimPrefix(strings.NewReplacer("_", "", "-", "", " ", "").Replace(strings.ToLower(name)), "aws")
}

// awsPart returns the part of an access key that a field name refers to, or "" if there is none.
func awsPart(name string) string {
	name = plainAWSName(name)
	name = cmp.Or(map[string]string{"accesskey": "accesskeyid", "secretkey": "secretaccesskey", "securitytoken": "sessiontoken"}[name], name)
	if name != "accesskeyid" && name != "secretaccesskey" && name != "sessiontoken" {
		return ""
	}
	return name
}

// AWSKeyOf returns the access key in a set of named fields, such as the keys of a Kubernetes Secret. It ignores the
// case of the names, their punctuation and the prefix "aws".
func AWSKeyOf(fields map[string]string) (*ztv1.AWSKey, error) {
	parts := map[string]string{}
	for name, value := range fields {
		if name = awsPart(name); name == "" {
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
	key := &ztv1.AWSKey{AccessKeyId: parts["accesskeyid"], SecretAccessKey: []byte(parts["secretaccesskey"]), SessionToken: []byte(parts["sessiontoken"])}
	if end := awsExpiration(fields); !end.IsZero() && len(key.SessionToken) > 0 { // a permanent key does not expire
		key.ExpiresAt = timestamppb.New(end)
	}
	return key, nil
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
		} else if n, ok := value.(float64); ok && isAWSExpiration(name) {
			fields[name] = strconv.FormatFloat(n, 'f', -1, 64)
		}
	}
	return fields, nil
}

// awsTable returns the header row and the following nonempty rows of a CSV file that has columns for an access key. It
// returns nil for any other text. Spreadsheets may save the file with semicolons or tabs, or with rows above the header.
func awsTable(text string) [][]string {
	for _, separator := range ",;\t" {
		r := csv.NewReader(strings.NewReader(strings.ReplaceAll(text, "\r", "\n")))
		r.Comma, r.FieldsPerRecord, r.LazyQuotes = separator, -1, true
		rows, _ := r.ReadAll() // after an error there are no rows, so the text is not a table
		rows = slices.DeleteFunc(rows, func(row []string) bool { return strings.TrimSpace(strings.Join(row, "")) == "" })
		for i, row := range rows {
			has := func(part string) bool {
				return slices.ContainsFunc(row, func(name string) bool { return awsPart(name) == part })
			}
			if has("accesskeyid") && has("secretaccesskey") {
				return rows[i:]
			}
		}
	}
	return nil
}

// awsKeyInTable returns the key in the only row below the header.
func awsKeyInTable(rows [][]string) (*ztv1.AWSKey, error) {
	if len(rows) != 2 || len(rows[1]) != len(rows[0]) {
		return nil, errors.New("the CSV file must have exactly one row below its header, with a value for each column; keep only the key that the Credential should use")
	}
	fields := map[string]string{}
	for i, name := range rows[0] {
		if other, twice := fields[name]; twice && awsPart(name) != "" && other != rows[1][i] {
			return nil, errors.New("the value contains more than one AWS key")
		}
		fields[name] = rows[1][i]
	}
	return AWSKeyOf(fields)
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
