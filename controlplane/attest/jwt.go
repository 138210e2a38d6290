package attest

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/tokens"
)

// token verifies a JWT from an identity provider.
func (c check) token(ctx context.Context, verifier *tokens.Verifier, text string) (machine string, until time.Time, err error) {
	t, err := verifier.Verify(ctx, c.index, text)
	if err != nil {
		return "", until, err
	}
	errs := []error{errors.New("no item in attest.tokens accepts the token")}
	for i, rule := range c.rules.GetTokens() {
		if unmet := c.index.UnmetBy(t.Token, rule.GetUsers(), c.now); unmet != nil {
			errs = append(errs, fmt.Errorf("item %d: %s", i+1, strings.Join(unmet, ", ")))
			continue
		}
		if rule.GetInstanceClaim() == "" {
			// Use the token's hash as the machine's identifier, so that each token can enroll only one
			// instance. Exclude the signature from the hash, because a signature has more than one valid
			// encoding. If the signature were included, re-encoding it would change the hash and let the same
			// token enroll again.
			signed := text[:strings.LastIndexByte(text, '.')]
			return fmt.Sprintf("%s %x", t.Provider, sha256.Sum256([]byte(signed))), t.Expires, nil
		}
		instance, ok := c.index.ClaimOf(t.Token, rule.GetInstanceClaim())
		if !ok {
			return "", until, fmt.Errorf("the token must have exactly one value for claim %s, because that claim identifies the machine", rule.GetInstanceClaim())
		}
		// If an Azure identity is shared, xms_mirid names the identity, and xms_az_rid names the machine.
		if resource, _ := t.Claims["xms_az_rid"].(string); resource != "" && containsFold(instance, azureSharedIdentity) {
			instance = resource
		}
		return fmt.Sprintf("%s %s %q", t.Provider, rule.GetInstanceClaim(), instance), t.Expires, nil
	}
	return "", until, errors.Join(errs...)
}

// Azure resource IDs that contain one of these types identify several machines.
const (
	azureSharedIdentity = "/providers/microsoft.managedidentity/userassignedidentities/"
	azureScaleSet       = "/providers/microsoft.compute/virtualmachinescalesets/"
)

// NamesGroup reports whether the attestation data identifies a group of machines rather than one machine. An
// earlier enrollment with the same name then probably belongs to another, healthy machine.
func (p Proof) NamesGroup() bool {
	return p.Method == "token" && !containsFold(p.Holder, "/virtualmachines/") &&
		(containsFold(p.Holder, azureScaleSet) || containsFold(p.Holder, azureSharedIdentity))
}

func containsFold(s, lowercase string) bool { return strings.Contains(strings.ToLower(s), lowercase) }
