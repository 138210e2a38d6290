package controlplane_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// credentialWarningCodes returns the codes of the status warnings about shop/pay.
func (c *cluster) credentialWarningCodes() (out string) {
	c.t.Helper()
	status := mesh.Retry(c.Mesh, "reading the status", func() (*ztv1.GetStatusResponse, error) { return c.Admin().GetStatus(c.ctx(), &ztv1.GetStatusRequest{}) })
	for _, w := range status.Warnings {
		if w.Subject == "shop/pay" && strings.HasPrefix(w.Code, "credential-") {
			out += w.Code
		}
	}
	return out
}

func TestExpiringValue(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 1)
	c.Submit(payShop(443) + payGrant + document("Credential", "shop", "pay", "{hosts: [api.pay.example], aws: {service: sqs, region: eu-west-1}}"))
	set := func(left time.Duration) (time.Time, error) {
		end := time.Now().Add(left).Truncate(time.Second)
		value := fmt.Appendf(nil, `{"Credentials": {"AccessKeyId": "ID", "SecretAccessKey": "S", "SessionToken": "T", "Expiration": %q}}`, end.Format(time.RFC3339))
		_, err := c.Admin().SetCredential(c.ctx(), &ztv1.SetCredentialRequest{Credential: "shop/pay", Value: value})
		return end, err
	}
	step := func(left time.Duration, code, problem string) {
		t.Helper()
		var end time.Time
		c.Until("the value is stored", func() bool { // on a slow machine, a short-lived value may expire on its way
			var err error
			end, err = set(left)
			return err == nil
		})
		c.Until(fmt.Sprintf("the status has the warning %q", code), func() bool { return c.credentialWarningCodes() == code })
		if got := c.payStatus(); !got.ExpiresAt.AsTime().Equal(end) || !strings.HasPrefix(got.Problem, problem) || (got.Hint == "") != (problem == "") {
			t.Errorf("listing a value that expires at %s: got %v, want that time and the problem %q", end, got, problem)
		}
	}
	step(4*time.Minute, "credential-expiring", "the value expires at")
	step(2*time.Second, "credential-expired", "the value expired at")
	step(time.Hour, "", "")
	_, err := set(-time.Minute)
	for ; mesh.Retryable(err); _, err = set(-time.Minute) {
	}
	c.refused(codes.InvalidArgument, err)
}
