package warnings

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestExpiringAccess(t *testing.T) {
	t.Parallel()
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	const soon, late, past = ", until: 2030-01-03T00:00:00Z", ", until: 2030-02-01T00:00:00Z", ", until: 2029-12-31T23:00:00Z"
	const grant = "from: {anyWorkload: true}, to: {services: [web]}"
	const open = `finding: plaintext, subject: "web:http", owner: o, reason: r, peers: `
	var text strings.Builder
	for _, line := range []string{
		"Workload web serves: [{name: http, port: 80, protocol: http}]", "Workload mail serves: [{name: smtp, port: 25, protocol: tcp, serverFirst: true}]",
		"Grant used " + grant + soon, "Grant unused " + grant + soon, "Grant denied " + grant + soon, "Grant approved " + grant + soon,
		"Grant later " + grant + late, "Grant expired " + grant + past, "Grant endless " + grant,
		"Grant smtp from: {anyWorkload: true}, to: {services: [mail]}, learn: true" + soon,
		"Exception used " + open + "[10.1.0.0/16]" + soon, "Exception unused " + open + "[10.2.0.0/16]" + soon,
		"Exception renewed " + open + "[10.3.0.0/16]" + soon, "Exception renewal " + open + "[10.3.3.0/24]" + late,
		"Service called external: {hosts: [a.example], port: 80, tls: {disabled: true}}", "Service idle external: {hosts: [b.example], port: 80, tls: {disabled: true}}",
		"Exception called finding: plaintext-egress, subject: called, owner: o, reason: r" + soon, "Exception idle finding: plaintext-egress, subject: idle, owner: o, reason: r" + soon,
	} {
		words := strings.SplitN(line, " ", 3)
		fmt.Fprintf(&text, "---\n{apiVersion: %s, kind: %s, metadata: {namespace: shop, name: %s}, spec: {%s}}\n", spec.APIVersion, words[0], words[1], words[2])
	}
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text.String())}})
	if err := problems.Err(); err != nil {
		t.Fatal(err)
	}
	for _, d := range docs {
		if d.Ref().Name == "approved" {
			d.Metadata.Annotations, d.GetGrant().Approval = map[string]string{spec.OperatorAnnotation: spec.OperatorValue}, &ztv1.Approval{}
		}
	}
	traffic := Traffic{Rows: []*ztv1.TrafficRow{
		{Service: "shop/web", Port: "http", Grant: "shop/denied", Counts: &ztv1.TrafficCounts{Requests: 1, Denied: 1}},
		{Service: "shop/mail", Port: "smtp", Counts: &ztv1.TrafficCounts{Connections: 1}},
		{Service: "shop/called", Port: "external", Counts: &ztv1.TrafficCounts{Requests: 1}},
	}}
	for _, name := range []string{"used", "approved", "later", "expired", "endless"} {
		traffic.Rows = append(traffic.Rows, &ztv1.TrafficRow{Service: "shop/web", Port: "http", Grant: "shop/" + name, Counts: &ztv1.TrafficCounts{Requests: 1}})
	}
	for _, address := range []string{"10.1.1.1", "10.3.3.3"} {
		traffic.Plaintext = append(traffic.Plaintext, &ztv1.PlaintextCalls{Workload: "shop/web", Port: "http", Caller: &ztv1.PlaintextCaller{Address: address}})
	}
	v := view.New("shop.example").With(docs, nil)
	var got []string
	for _, a := range expiringInUse(v, now, func() Traffic { return traffic }) {
		got = append(got, a.warning().Code+" "+a.warning().Subject)
	}
	want := []string{"grant-expires shop/smtp", "grant-expires shop/used", "exception-expires shop/called", "exception-expires shop/used"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	expiringInUse(v, now.AddDate(-1, 0, 0), func() Traffic {
		t.Error("the servers are asked for their traffic although nothing expires soon")
		return traffic
	})
}
