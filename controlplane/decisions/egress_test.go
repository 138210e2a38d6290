package decisions_test

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const egressSpec = `
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: pay}, spec: {external: {hosts: [pay.example], port: 443, tls: {passthrough: true}}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: pays}, spec: {from: {workloads: [web]}, to: {services: [pay]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: bank, name: spy}, spec: {external: {hosts: [mail.example], port: 443}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: bank, name: spies}, spec: {from: {workloads: [shop/web]}, to: {services: [spy]}}}`

// reportEgress sends entries from shop/web to a new Receiver, and returns the Receiver and its decision records.
func reportEgress(t *testing.T, entries ...*accesslogv3.TCPAccessLogEntry) (r *decisions.Receiver, records []*ztv1.DecisionRecord) {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Content: []byte(egressSpec)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix := policy.New("shop.example", docs)
	r = decisions.New(decisions.Config{
		Identify: func(context.Context) (decisions.Reporter, error) {
			return decisions.Reporter{Instance: "i", Workload: "shop/web", ID: web}, nil
		},
		ServiceFor: func(string, uint32, string) (string, string, bool) { return "", "", false },
		Keep:       func(r *ztv1.DecisionRecord) { records = append(records, r) },
		Index:      func() *policy.Index { return ix },
		Logger:     slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return when },
	})
	reportTo(t, r, entries...)
	return r, records
}

// reportTo sends entries on one stream, and waits until the receiver has processed them.
func reportTo(t *testing.T, r *decisions.Receiver, entries ...*accesslogv3.TCPAccessLogEntry) {
	t.Helper()
	stream := open(t, r)
	logs := &accesslogservicev3.StreamAccessLogsMessage_TCPAccessLogEntries{LogEntry: entries}
	if err := stream.Send(&accesslogservicev3.StreamAccessLogsMessage{LogEntries: &accesslogservicev3.StreamAccessLogsMessage_TcpLogs{TcpLogs: logs}}); err != nil {
		t.Fatal(err)
	}
	if _, err := stream.CloseAndRecv(); err != nil {
		t.Fatal(err)
	}
}

func tlsTo(verdict, service, host string) *accesslogv3.TCPAccessLogEntry {
	return xds.Outgoing{Verdict: verdict, Service: service, Host: host, Port: 443, Protocol: xds.DialedTLS}.Entry(2)
}

func deniedAtProxyPort(method, authority string) *accesslogv3.TCPAccessLogEntry {
	e := tagged(entry(xds.EgressPort, authority, "", "/", verdicts("allowed", xds.ReasonNoGrant, "", ""))).GetTcpLogs().LogEntry[0]
	e.CommonProperties.CustomTags["method"] = method
	return e
}

// TestOutgoing checks the records and denials for calls that leave the mesh, including untrustworthy reports.
func TestOutgoing(t *testing.T) {
	r, records := reportEgress(t,
		tlsTo(xds.VerdictGrant, "shop/pay", "pay.example"),
		tlsTo(xds.VerdictPassed, "", "A.Example."),
		tlsTo(xds.VerdictRefused, "", "b.example"),
		tlsTo(xds.VerdictNotAccepted, "bank/spy", "mail.example"), // bank must not be able to read this call
		xds.Outgoing{Verdict: xds.VerdictRefused, Host: "ntp.example", Address: netip.MustParseAddr("192.0.2.1"), Port: 123, Protocol: xds.DialedUDP}.Entry(1),
		xds.Outgoing{Verdict: xds.VerdictRefused, Host: "x\n# y", Address: netip.MustParseAddr("192.0.2.2"), Port: 22, Protocol: "?"}.Entry(1),
		deniedAtProxyPort("CONNECT", "c.example:443"), deniedAtProxyPort("GET", "d.example"), deniedAtProxyPort("GET", "orders.shop.mesh"),
		tlsTo(xds.VerdictGrant, "bank/spy", "mail.example"), tlsTo("grant:shop/pays", "shop/pay", "pay.example"), tlsTo(xds.VerdictRefused, "", "*"),
	)
	var got []string
	for _, r := range records {
		if !r.ByCaller || r.Caller != web {
			t.Errorf("the record does not belong to the reporting workload: %v", r)
		}
		dialed := "-"
		if r.Dialed != nil {
			dialed = r.Dialed.Protocol + " " + policy.DialOf(r.Dialed).String()
		}
		got = append(got, strings.TrimSpace(fmt.Sprintln(r.Count, r.Allowed, r.Reason, dialed, r.Service)))
	}
	want := []string{
		"2 true grant:shop/pays tls pay.example:443 shop/pay", "2 true passed tls a.example:443", "2 false refused tls b.example:443",
		"2 false not-accepted tls mail.example:443", "1 false refused udp 192.0.2.1:123", "1 false refused tcp 192.0.2.2:22",
		"1 false default tls c.example:443", "1 false default http d.example:80", "1 false default -",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("records (-want +got):\n%s", diff)
	}
	denied, _ := r.Denials(when)
	if passed := r.Passed(when); len(denied) != 7 || slices.ContainsFunc(denied, (*ztv1.Denial).GetPassed) || len(passed) != 1 || !passed[0].Passed {
		t.Errorf("denied: %v\npassed: %v", denied, passed)
	}
}

// TestOpenConnectionCountsOnce checks a report about an open connection that arrives before the report about its start.
func TestOpenConnectionCountsOnce(t *testing.T) {
	started := xds.Outgoing{Verdict: xds.VerdictPassed, Host: "a.example", Port: 22, Protocol: xds.DialedTCP}
	greeted := started
	greeted.StillOpen, greeted.SentFirst = true, xds.SentByServer
	for _, entries := range [][]*accesslogv3.TCPAccessLogEntry{{greeted.Entry(1)}, {greeted.Entry(1), started.Entry(1)}} {
		r, _ := reportEgress(t, entries...)
		if passed := r.Passed(when); len(passed) != 1 || passed[0].Count != 1 {
			t.Errorf("after %d reports: got %v, want one call", len(entries), passed)
		}
	}
}

// TestRefusedAtOtherPort checks that a refused request is not attributed to the service for another port of its host.
func TestRefusedAtOtherPort(t *testing.T) {
	e := deniedAtProxyPort("GET", "pay.example:8443")
	for tag, value := range map[string]string{
		"verdict": xds.VerdictRefused, "address": "192.0.2.1:8443", "chain": "out/sort/brief/requests", "status": "403 -", "details": "direct_response",
	} {
		e.CommonProperties.CustomTags[tag] = value
	}
	_, records := reportEgress(t, e)
	if len(records) != 1 || records[0].Service != "" || policy.DialOf(records[0].Dialed).String() != "pay.example:8443" {
		t.Errorf("got %v, want a call to pay.example:8443 without a service", records)
	}
}

// TestOutgoingScan checks that a scan fills neither the records nor the list of denials.
func TestOutgoingScan(t *testing.T) {
	entries := []*accesslogv3.TCPAccessLogEntry{deniedAtProxyPort("GET", "orders.shop.mesh"), tlsTo(xds.VerdictRefused, "", "before.example")}
	for i := range 2000 {
		scan := xds.Outgoing{Verdict: xds.VerdictRefused, Address: netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}), Port: 22, Protocol: xds.DialedTCP}
		ports := xds.Outgoing{Verdict: xds.VerdictRefused, Host: "scanned.example", Port: uint16(i + 1), Protocol: xds.DialedTCP}
		entries = append(entries, scan.Entry(1), ports.Entry(1))
	}
	r, records := reportEgress(t, append(entries, tlsTo(xds.VerdictRefused, "", "after.example"))...)
	denied, dropped := r.Denials(when)
	for _, host := range []string{"orders.shop.mesh", "before.example:443", "after.example:443"} {
		if !slices.ContainsFunc(denied, func(d *ztv1.Denial) bool { return d.Host == host }) {
			t.Errorf("the scan has displaced %s", host)
		}
	}
	if len(records) > 100 || int(dropped)+len(records) != len(entries)+1 {
		t.Errorf("%d records were kept, and %d calls were counted as dropped", len(records), dropped)
	}
}
