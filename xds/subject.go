package xds

import (
	"cmp"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/structpb"
)

const (
	// subjectStateKey is the filter state in which a gateway stores the subject of a bearer token whose provider has a
	// SubjectClaim. The logs read the filter state, because a log that depended on the providers would change the listener.
	subjectStateKey = "zt.subject"
	// ingressSubject formats the subject of the token that a gateway has verified.
	ingressSubject = "%CEL('" + subjectStateKey + "' in filter_state ? filter_state['" + subjectStateKey + "'] : " +
		"metadata.filter_metadata['" + tokenMetadata + "']['" + IngressUserKey + "']['sub'])%"
)

// subjectFormat returns a format string for the subject of a token of p that jwt_authn has stored under the given key.
func (p *Provider) subjectFormat(key string) string {
	if strings.Contains(p.SubjectClaim, ":") { // DYNAMIC_METADATA would split the name at the colon
		return "%CEL(metadata.filter_metadata['" + tokenMetadata + "']['" + key + "']['" + p.SubjectClaim + "'])%"
	}
	return "%DYNAMIC_METADATA(" + tokenMetadata + ":" + key + ":" + cmp.Or(p.SubjectClaim, "sub") + ")%"
}

// subjectFilters returns the filters of a gateway that set subjectStateKey.
func (b *builder) subjectFilters() (filters []*corev3.TypedExtensionConfig) {
	for i := range b.c.Providers {
		if p := &b.c.Providers[i]; p.SubjectClaim != "" {
			other := not(b.metadataMatch(b.issuerInput(), stringValue(p.Issuer)))
			filters = append(filters, b.filterConfig("subject/"+p.Name, b.skipIf(other, "subject", setFilterState(subjectStateKey, p.subjectFormat(IngressUserKey)))))
		}
	}
	return filters
}

// LoggedClaim returns a top-level claim of the JWT from a provider that a proxy verified for a logged request. It returns
// "" if there is no such JWT, or if the claim is not a string. Use it instead of Logged.Subject if the provider has a
// SubjectClaim.
func LoggedClaim(e *accesslogdatav3.HTTPAccessLogEntry, provider, claim string) string {
	return loggedPayloads(e)[payloadKey(provider)].GetStructValue().GetFields()[claim].GetStringValue()
}

// loggedPayloads returns the claims of a logged request's user by payloadKey. If a Block denied the request because
// of an unverified JWT, the result has only the subject of that JWT.
func loggedPayloads(e *accesslogdatav3.HTTPAccessLogEntry) map[string]*structpb.Value {
	metadata := e.GetCommonProperties().GetMetadata().GetFilterMetadata()
	return cmp.Or(metadata[blockedMetadata], metadata[tokenMetadata]).GetFields()
}
