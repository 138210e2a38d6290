package credentials

import (
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// A value causes a warning in the last quarter of its lifetime, within these limits.
const (
	minNotice = 5 * time.Minute
	maxNotice = 30 * 24 * time.Hour
)

// Expiration describes when a value stops working. It is zero for a value that is not known to expire.
type Expiration struct {
	At       time.Time
	WarnFrom time.Time
}

func expirationOf(start, end time.Time) Expiration {
	return Expiration{At: end, WarnFrom: end.Add(-min(max(end.Sub(start)/4, minNotice), maxNotice))}
}

// Expiration returns the expiration of a Credential's usable value. It is part of the sealed value, so that servers of
// every version store it. The result is zero if this server cannot decrypt the value, which the delivery reports.
func (k *Keyring) Expiration(st *state.State, ix *policy.Index, c *policy.Credential) Expiration {
	if c.Type != spec.CredentialAWS && c.Type != spec.CredentialClientCertificate {
		return Expiration{}
	}
	stored := Usable(st, ix, c.Ref)
	if stored == nil {
		return Expiration{}
	}
	value, err := k.Open(st, stored)
	if err != nil {
		return Expiration{}
	}
	if c.Type == spec.CredentialClientCertificate {
		if leaf, err := certcheck.Leaf(value); err == nil {
			return expirationOf(leaf.NotBefore, leaf.NotAfter)
		}
	} else if key := (&ztv1.AWSKey{}); proto.Unmarshal(value, key) == nil && key.ExpiresAt != nil {
		return expirationOf(stored.GetSetAt().AsTime(), key.ExpiresAt.AsTime())
	}
	return Expiration{}
}

// isAWSExpiration reports whether a field name refers to the expiration of temporary AWS credentials. The names are
// those of the AWS CLI, of STS, and of common tools that write credentials files.
func isAWSExpiration(name string) bool {
	switch plainAWSName(name) {
	case "expiration", "credentialexpiration", "sessionexpiration", "xsecuritytokenexpires":
		return true
	}
	return false
}

// awsExpiration returns the earliest expiration in a set of fields, or the zero time. It ignores a time that it cannot
// parse, because the key may still work.
func awsExpiration(fields map[string]string) (earliest time.Time) {
	for name, text := range fields {
		if at := parseAWSTime(text); isAWSExpiration(name) && !at.IsZero() && (earliest.IsZero() || at.Before(earliest)) {
			earliest = at
		}
	}
	return earliest
}

// parseAWSTime parses a time with a zone, or a Unix time in seconds or milliseconds. It returns the zero time for other text.
func parseAWSTime(text string) time.Time {
	text = strings.Replace(strings.TrimSpace(text), " ", "T", 1)
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04:05Z0700", "2006-01-02T15:04:05 Z0700 MST", "2006-01-02T15:04:05UTC"} {
		if at, err := time.Parse(layout, text); err == nil {
			return at
		}
	}
	switch n, _ := strconv.ParseFloat(text, 64); {
	case n >= 1e9 && n < 1e11:
		return time.Unix(int64(n), 0)
	case n >= 1e12 && n < 1e14:
		return time.UnixMilli(int64(n))
	}
	return time.Time{}
}
