package portal

import (
	"encoding/base64"
	"net/url"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// The maximum lengths of the values in a request.
const (
	maxHost     = 253
	maxToken    = 32 << 10
	maxOpaque   = 16 << 10
	maxDecision = 64
	maxStepUp   = 2 << 10
)

// printable returns s if it is short enough and has only visible ASCII characters and spaces. Otherwise it returns "".
// Every string that the portal sends to a server passes this function or a stricter one.
func printable(s string, limit int) string {
	if len(s) > limit || strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || r > '~' }) {
		return ""
	}
	return s
}

// isWord reports whether s consists of base64url characters and has a length in a range.
func isWord(s string, shortest, longest int) bool {
	return len(s) >= shortest && len(s) <= longest && !strings.ContainsFunc(s, func(r rune) bool {
		return r != '-' && r != '_' && (r < '0' || r > '9') && (r < 'a' || r > 'z') && (r < 'A' || r > 'Z')
	})
}

// finalSuffix follows the decision ID in the path of a denial that must not lead to another login.
const finalSuffix = "/final"

// parseDenial parses the path of a denial. The decision ID is empty if it is missing or malformed.
func parseDenial(urlPath string) (decision string, final bool) {
	decision, final = strings.CutSuffix(strings.TrimPrefix(urlPath, strings.TrimSuffix(logintoken.DeniedPath, "/")), finalSuffix)
	if decision = strings.TrimPrefix(decision, "/"); !isWord(decision, 1, maxDecision) {
		decision = ""
	}
	return decision, final
}

// parseLoggedOut parses the value of loggedOutCookie. It returns nil if the value is malformed.
func parseLoggedOut(value string) *edgev1.LoggedOut {
	key, at, _ := strings.Cut(value, ".")
	seconds, err := strconv.ParseInt(at, 10, 64)
	if err != nil || !isWord(key, 0, 64) {
		return nil
	}
	return &edgev1.LoggedOut{SessionKey: key, UnixSeconds: seconds}
}

// parseCLILogin parses the query of logintoken.CLILoginPath. It returns nil if the query is malformed.
func parseCLILogin(query url.Values) *edgev1.Attempt {
	port, err := strconv.ParseUint(query.Get(logintoken.PortParameter), 10, 16)
	a := &edgev1.Attempt{Cli: true, Port: uint32(port), Id: query.Get(logintoken.StateParameter), Challenge: query.Get(logintoken.ChallengeParameter)}
	if err != nil || !isWord(a.Id, 16, 128) || !isWord(a.Challenge, 43, 43) {
		return nil
	}
	if a.Demand = parseStepUp(query.Get(logintoken.StepUpParameter)); a.Demand == nil {
		return nil
	}
	return a
}

// parseStepUp parses the value of Problem.StepUp, which may be empty. It returns nil if the value is malformed.
func parseStepUp(value string) *edgev1.Demand {
	demand := &edgev1.Demand{}
	if value == "" {
		return demand
	}
	raw, err := base64.RawURLEncoding.DecodeString(value[1:]) // the first character only keeps the value from being empty
	if err != nil || len(value) > maxStepUp || (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(raw, demand) != nil {
		return nil
	}
	return demand
}
