package isolation

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// A claim is a name or another scarce value that a step uses.
type claim struct{ category, value string }

// The categories of claims.
const (
	claimName        = "document name"
	claimHost        = "alias or external host"
	claimShortName   = "short name as the rival's host"
	claimDomain      = "host as the rival's short name"
	claimGrantee     = "workload that the rival grants access to"
	claimAccount     = "AWS account"
	claimCA          = "CA and machine names"
	claimSubject     = "JWT subject"
	claimSPIRE       = "SPIRE entry"
	claimMachine     = "attested machine"
	claimAddress     = "instance address"
	claimFurther     = "further address"
	claimKey         = "idempotency key"
	claimPodName     = "Kubernetes service account"
	claimService     = "Kubernetes Service name"
	claimReleased    = "address in Kubernetes"
	claimPod         = "pod in an EndpointSlice"
	claimSource      = "source of a Credential"
	claimCredential  = "Credential that a service names"
	claimPublicHost  = "host of a gateway"
	claimCertificate = "certificate of a listener"
	claimGateway     = "gateway that a grant names"
	claimEgress      = "gateway that a service names"
	claimRouted      = "name of a routed service"
	claimSubset      = "subset that a route names"
)

var claimCategories = []string{
	claimName, claimHost, claimShortName, claimDomain, claimGrantee, claimAccount, claimCA, claimSubject, claimSPIRE,
	claimMachine, claimAddress, claimFurther, claimKey, claimPodName, claimService, claimReleased, claimPod, claimSource, claimCredential,
	claimPublicHost, claimCertificate, claimGateway, claimEgress, claimRouted, claimSubset,
}

// claimLog records whether "shop" and the rival have used each claim in a step that was accepted.
type claimLog map[claim]struct{ shop, rival bool }

func (l claimLog) add(s step, accepted bool) {
	for _, c := range s.claims {
		by := l[c]
		by.shop, by.rival = by.shop || accepted && s.namespace == shop, by.rival || accepted && s.rival
		l[c] = by
	}
}

// coverage counts what the rounds have exercised.
type coverage map[string]int

func (c coverage) addStep(s step, accepted bool) {
	who, result := "trusted", "rejected"
	if s.rival {
		who = "rival"
	}
	if accepted {
		result = "accepted"
	}
	c[who+" "+s.action+" "+result]++
}

func (c coverage) addCollisions(l claimLog) {
	for claim, by := range l {
		if by.shop && by.rival {
			c["collision: "+claim.category]++
		}
	}
}

// missing returns the kinds of input that no round has covered. A passing test proves nothing about them.
func (c coverage) missing() []string {
	want := []string{"rival flood rejected"}
	for _, name := range spec.Kinds() {
		result := "accepted"
		if kind, _ := spec.LookupKind(name); kind.MeshOnly() {
			result = "rejected"
		}
		want = append(want, "trusted "+name+" accepted", "rival "+name+" "+result)
	}
	for _, a := range actions {
		want = append(want, "trusted "+a.name+" accepted", "rival "+a.name+" accepted")
	}
	for _, category := range claimCategories {
		want = append(want, "collision: "+category)
	}
	for _, property := range properties {
		want = append(want, "compared: "+property)
	}
	return slices.DeleteFunc(want, func(w string) bool { return c[w] > 0 })
}

func (c coverage) String() string {
	var b strings.Builder
	for _, what := range slices.Sorted(maps.Keys(c)) {
		fmt.Fprintf(&b, "%7d %s\n", c[what], what)
	}
	return b.String()
}

// TestEveryKindHasAGenerator fails when a new document kind is not part of the random histories.
func TestEveryKindHasAGenerator(t *testing.T) {
	for _, kind := range spec.Kinds() {
		if kinds[kind].generate == nil {
			t.Errorf("add the kind %s to the table in documents_test.go, with values that collide between namespaces", kind)
		}
	}
}
