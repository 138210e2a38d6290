package api

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// fakePlaintext returns a fixed list of plaintext call reports.
type fakePlaintext struct {
	Plaintext
	calls []string // "WORKLOAD PORT ADDRESS", the oldest first
}

func (f fakePlaintext) All(context.Context, time.Time) (out []*ztv1.PlaintextCalls, resp *ztv1.ListPlaintextResponse) {
	for i, c := range f.calls {
		words := strings.Fields(c)
		out = append(out, &ztv1.PlaintextCalls{Workload: words[0], Port: words[1], Caller: &ztv1.PlaintextCaller{
			Address: words[2], Count: 1, Last: timestamppb.New(epoch.Add(time.Duration(i) * time.Second)),
		}})
	}
	return out, &ztv1.ListPlaintextResponse{}
}

// TestListPlaintext checks which ports and callers are listed, and that editors see only the entries that
// affect their namespaces.
func TestListPlaintext(t *testing.T) {
	t.Parallel()
	l := newFakeLog(t)
	l.autoCommit = true
	s := newServer(l)
	s.cfg.Plaintext = fakePlaintext{calls: []string{"shop/orders http 192.0.2.1", "shop/orders http 192.0.2.7", "shop/orders closed 192.0.2.7", "bank/ledger http 192.0.2.1"}}
	exception := func(namespace, name, subject, peers, until string) string {
		return fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: Exception\nmetadata: {namespace: %s, name: %s}\n"+
			"spec: {finding: plaintext, subject: %q, peers: [%s], owner: o, reason: r, until: %q}\n", namespace, name, subject, peers, until)
	}
	const later, past = "2099-01-01T00:00:00Z", "2026-10-31T00:00:00Z"
	serves := func(namespace, name, ports string) string {
		return fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: %s, name: %s}\nspec: {serves: [%s]}\n", namespace, name, ports)
	}
	const http = "{name: http, port: 8080, protocol: http}"
	for _, yaml := range []string{
		serves("shop", "orders", http+", {name: closed, port: 8081, protocol: http}, {name: ended, port: 8082, protocol: http}") +
			exception("shop", "moving", "orders:http", "192.0.2.0/29", later) + exception("shop", "ended", "orders:ended", "192.0.2.0/29", past),
		serves("bank", "ledger", http) + serves("bank", "idle", http) +
			exception("bank", "ledger", "ledger:http", "192.0.2.1/32", later) + exception("bank", "idle", "idle:http", "192.0.2.1/32", later),
		workloadYAML("a", "free"),
	} {
		if _, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Files: files(yaml)}); err != nil {
			t.Fatal(err)
		}
	}
	l.enroll(t, "i", "192.0.2.7")
	l.put(t, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "ann", Role: "editor", Namespaces: []string{"a"}}}}})
	l.put(t, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "bea", Role: "editor", Namespaces: []string{"bank"}}}}})
	const idle, ledger, orders = "bank/idle:http []", "bank/ledger:http [192.0.2.1 [] bank/ledger]", "shop/orders:http [192.0.2.7 [a/free] shop/moving, 192.0.2.1 [] shop/moving]"
	for _, tt := range []struct {
		who  string
		req  *ztv1.ListPlaintextRequest
		want []string
	}{
		{"root", &ztv1.ListPlaintextRequest{}, []string{idle, ledger, orders}},
		{"root", &ztv1.ListPlaintextRequest{Namespace: "shop"}, []string{orders}},
		{"root", &ztv1.ListPlaintextRequest{Service: "bank/ledger"}, []string{ledger}},
		{"root", &ztv1.ListPlaintextRequest{Service: "bank/none"}, nil},
		{"bea", &ztv1.ListPlaintextRequest{}, []string{idle, ledger}},
		{"ann", &ztv1.ListPlaintextRequest{}, []string{"shop/orders:http [192.0.2.7 [a/free] shop/moving]"}},
	} {
		resp, err := s.ListPlaintext(as(t.Context(), tt.who), tt.req)
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, p := range resp.Ports {
			var callers []string
			for _, c := range p.Callers {
				callers = append(callers, fmt.Sprint(c.Address, " ", c.Workloads, " ", c.Exception))
			}
			got = append(got, fmt.Sprintf("%s:%s [%s]", p.Workload, p.Port, strings.Join(callers, ", ")))
		}
		if strings.Join(got, "\n") != strings.Join(tt.want, "\n") {
			t.Errorf("%s, %v: got\n%s\nwant\n%s", tt.who, tt.req, strings.Join(got, "\n"), strings.Join(tt.want, "\n"))
		}
	}
}
