package main

import (
	"net/http"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
)

// TestCanURLWithHeaders compares "ztctl can" with a real gateway and a real callee, for routes that match and change a
// header that grants test. Plans rest on the same verdicts.
func TestCanURLWithHeaders(t *testing.T) {
	grant := func(paths, when string) string {
		return "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http], paths: [" + paths + "]}, when: {" + when + "}}"
	}
	rules := []string{
		"{paths: [/set/**], requestHeaders: {set: {x-tier: gold}}", "{paths: [/add/**], requestHeaders: {add: {x-tier: gold}}",
		"{paths: [/remove/**], requestHeaders: {remove: [x-tier]}", "{paths: [/match/**], headers: {x-tier: [gold]}", "{paths: [/]",
	}
	w := newEdgeWorld(t, edgetest.Config{Documents: dbaGrant("")})
	const to = ", to: [{service: wiki}]}"
	w.Change(map[string]string{
		"EdgeRoute wiki/wiki": "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [" + strings.Join(rules, to+", ") + to + "]}",
		"Grant wiki/gold":     grant("/*/gold", "headers: {x-tier: [gold]}"),
		"Grant wiki/joined":   grant("/*/joined", "headers: {x-tier: ['tin,gold']}"),
		"Grant wiki/absent":   grant("/*/absent", `cel: '!("x-tier" in request.headers)'`),
	})
	operator, config := w.laptop("operator"), w.Contexts(w.Servers...)
	clients := []*http.Client{w.PooledClient(false), w.PooledClient(true)}
	for _, tt := range []struct {
		path, name, values string
		allowed            bool
	}{
		{"/set/gold", "", "", true},
		{"/set/gold", "X-TIER", "tin lead", true},
		{"/set/joined", "x-tier", "tin", false},
		{"/set/absent", "", "", false},
		{"/add/gold", "", "", true},
		{"/add/gold", "x-tier", "gold", false},
		{"/add/joined", "X-Tier", "tin", true},
		{"/add/joined", "x-tier", "tin tin", false},
		{"/remove/gold", "X-TIER", "gold", false},
		{"/remove/absent", "X-Tier", "tin gold", true},
		{"/match/gold", "X-TIER", "gold", true},
		{"/match/gold", "x-tier", "gold gold", false},
		{"/match/joined", "x-tier", "tin gold", true},
		{"/match/joined", "x-tier", "tin,gold", false},
	} {
		address, flags, code := edgetest.WikiURL+tt.path, "", app.ExitDenied
		for _, value := range strings.Fields(tt.values) {
			flags += " --header " + tt.name + "=" + value
		}
		if tt.allowed {
			code = 0
		}
		operator.run("can "+address+flags+" --config "+config, code)
		for _, c := range clients {
			req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, address, nil)
			if tt.name != "" {
				req.Header[tt.name] = strings.Fields(tt.values) // keeps the letter case in HTTP/1.1
			}
			resp, err := c.Do(req)
			if err != nil {
				t.Fatalf("GET %s: %v, want a response", address, err)
			}
			if resp.Body.Close(); (resp.StatusCode == http.StatusOK) != tt.allowed || resp.StatusCode >= 500 {
				t.Errorf("GET %s%s over %s got status %d, want allowed to be %v", address, flags, resp.Proto, resp.StatusCode, tt.allowed)
			}
		}
	}
}
