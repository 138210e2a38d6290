package observecmd

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestDeniedPrintsExceptions checks that a suggested Exception appears once, below the table.
func TestDeniedPrintsExceptions(t *testing.T) {
	const exception = "{kind: Exception}"
	resp := &ztv1.ListDeniedResponse{}
	for _, detail := range []string{"plaintext", "no data"} {
		resp.Denied = append(resp.Denied, &ztv1.Denial{
			Service: "shop/orders", Port: "db", Caller: "192.0.2.1", Reason: "transport", Detail: detail,
			Count: 1, Last: timestamppb.Now(), Hints: []string{"apply the Exception", exception},
		})
	}
	var out strings.Builder
	a := runner{&app.App{Out: &out, Err: &out, Now: time.Now}}
	if err := a.printDenied(resp, nil, nil, "shop.example", app.Period{}); err != nil {
		t.Fatal(err)
	}
	table, documents, _ := strings.Cut(out.String(), "---\n")
	if strings.Count(table, "apply the Exception\n") != 2 || documents != exception+"\n" {
		t.Errorf("the output is:\n%s", &out)
	}
}

// TestDeniedSeparatesPassedCalls checks that neither output format lists a passed call among the denials.
func TestDeniedSeparatesPassedCalls(t *testing.T) {
	call := func(host string, passed bool) *ztv1.Denial {
		dialed := &ztv1.DialedDestination{Host: host, Port: 443, Protocol: "tls"}
		return &ztv1.Denial{Host: host + ":443", Dialed: dialed, Passed: passed, Count: 1, Last: timestamppb.Now()}
	}
	resp := &ztv1.ListDeniedResponse{Denied: []*ztv1.Denial{call("a.example", true), call("b.example", false)}}
	passed := takePassed(resp)
	var out strings.Builder
	a := runner{&app.App{Out: &out, Err: &out, Now: time.Now}}
	if err := a.printDenied(resp, passed, nil, "shop.example", app.Period{}); err != nil {
		t.Fatal(err)
	}
	structured, err := deniedOutput(resp, passed, nil)
	if err != nil {
		t.Fatal(err)
	}
	raw, err := app.ToJSON(structured)
	if err != nil {
		t.Fatal(err)
	}
	for _, text := range []string{out.String(), string(raw)} {
		if before, after, _ := strings.Cut(strings.ReplaceAll(text, `"passed":false`, ""), "passed"); strings.Contains(before, "a.example") ||
			!strings.Contains(before, "b.example:443") || !strings.Contains(after, "a.example:443") {
			t.Errorf("the output is:\n%s", text)
		}
	}
}
