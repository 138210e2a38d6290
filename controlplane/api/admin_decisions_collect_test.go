package api

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestDecisionCollector(t *testing.T) {
	c := &decisionCollector{response: &ztv1.CollectDecisionsResponse{}}
	third := &ztv1.ListDecisionsResponse{Records: []*ztv1.DecisionRecord{{Caller: strings.Repeat("a", maxCollectedBytes/3)}}}
	for _, m := range []*ztv1.ListDecisionsResponse{third, third, {Coverage: &ztv1.DecisionCoverage{Dropped: 7}}} {
		if err := c.Send(m); err != nil {
			t.Fatal(err)
		}
	}
	if records, dropped := len(c.response.Records), c.response.Coverage.GetDropped(); records != 2 || dropped != 7 {
		t.Errorf("got %d records and a coverage with %d dropped, want 2 and 7", records, dropped)
	}
	if got, _ := apierr.Status(c.Send(third)); got.Code() != codes.OutOfRange {
		t.Errorf("exceeding the limit: got %v, want OutOfRange", got)
	}
}
