package controlplane_test

import (
	"net/http"
	"strings"
	"testing"
)

func TestRESTQuery(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	for request, want := range map[string]string{
		"GET /documents?namespce=shop":              `did you mean "namespace"`,
		"GET /documents?Kind=Grant":                 `did you mean "kind"`,
		"GET /documents?kinds[]=Grant":              `did you mean "kind"`,
		"GET /decisions?servcie=shop/web":           `did you mean "service"`,
		"GET /decisions?query.caller=shop/web":      `did you mean "caller"`,
		"GET /decisions?ID=1":                       `did you mean "id"`,
		"GET /decisions:collect?service=shop/web":   `did you mean "query.service"`,
		"GET /traffic?query.windw=60s":              `did you mean "query.window"`,
		"DELETE /blocks/shop/web?idempotencyKye=k1": `did you mean "idempotencyKey"`,
		"POST /apply?dryRun=true":                   `set "dryRun" in the JSON body`,
	} {
		method, path, _ := strings.Cut(request, " ")
		body := ""
		if method == http.MethodPost {
			body = "{}"
		}
		code, response := c.rest(c.AdminPair(), method, "/v1alpha1"+path, body)
		if message, _ := response["message"].(string); code != http.StatusBadRequest || !strings.Contains(message, want) {
			t.Errorf("%s: got %d and %v, want 400 and %q", request, code, response, want)
		}
	}
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: c.http1(c.AdminPair()), DisableKeepAlives: true}}
	for path, want := range map[string]string{
		"/documents?kind=Grant&page_size=5&stale=true": "",
		"/traffic?query.window=60s":                    "",
		"/documents?_=17&team%0A=shop":                 `299 - "ignored unknown query parameters: \"_\", \"team\\n\""`,
		"/decisions?t=17":                              `299 - "ignored unknown query parameters: \"t\""`,
	} {
		req, err := http.NewRequestWithContext(c.ctx(), http.MethodGet, "https://"+c.Servers[0].Addresses().Admin+"/v1alpha1"+path, nil)
		c.check(err)
		resp, err := client.Do(req)
		c.check(err)
		resp.Body.Close()
		if got := resp.Header.Get("Warning"); resp.StatusCode != http.StatusOK || got != want {
			t.Errorf("GET %s: got %s and the warning %q, want 200 and %q", path, resp.Status, got, want)
		}
	}
}
