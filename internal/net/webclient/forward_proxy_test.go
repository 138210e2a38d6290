package webclient_test

import (
	"encoding/pem"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"testing"

	"github.com/ztmesh/ztmesh/internal/net/webclient"
	"github.com/ztmesh/ztmesh/internal/zttest/connectproxy"
)

func TestProxy(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, "here"+r.Header.Get("Proxy-Authorization"))
	}))
	t.Cleanup(server.Close)
	local := server.Listener.Addr().String()
	const hidden, authorization = "192.0.2.1:80", "Basic dTpw" // only the proxy can reach this address
	handler := &connectproxy.Proxy{Targets: map[string]string{hidden: local, local: local}, Authorization: authorization}
	plain, secure := httptest.NewServer(handler), httptest.NewTLSServer(handler)
	t.Cleanup(plain.Close)
	t.Cleanup(secure.Close)
	ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: secure.Certificate().Raw}))
	login := func() (string, error) { return authorization, nil }
	loopback := []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
	for name, tt := range map[string]struct {
		options webclient.Options
		target  string
		want    error
	}{
		"http proxy":       {webclient.Options{Proxy: &webclient.Proxy{URL: plain.URL, Authorization: login}}, hidden, nil},
		"https proxy":      {webclient.Options{Proxy: &webclient.Proxy{URL: secure.URL, CA: ca, Authorization: login}}, hidden, nil},
		"unverified proxy": {webclient.Options{Proxy: &webclient.Proxy{URL: secure.URL, Authorization: login}}, hidden, webclient.ErrProxy},
		"no login":         {webclient.Options{Proxy: &webclient.Proxy{URL: plain.URL}, Allowed: loopback}, local, webclient.ErrProxy},
		"noProxy":          {webclient.Options{Proxy: &webclient.Proxy{URL: plain.URL, NoProxy: []string{"127.0.0.0/8"}}, Allowed: loopback}, local, nil},
		"reserved":         {webclient.Options{Proxy: &webclient.Proxy{URL: plain.URL, Authorization: login}}, local, webclient.ErrReserved},
		"forbidden": {
			webclient.Options{Proxy: &webclient.Proxy{URL: plain.URL, Authorization: login}, Forbidden: []netip.Prefix{netip.MustParsePrefix("192.0.2.1/32")}},
			hidden, webclient.ErrReserved,
		},
	} {
		resp, err := webclient.New(tt.options).Get("http://" + tt.target)
		if !errors.Is(err, tt.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, tt.want)
		}
		if err == nil {
			if body, _ := io.ReadAll(resp.Body); string(body) != "here" {
				t.Errorf("%s: got the body %q", name, body)
			}
			resp.Body.Close()
		}
	}
}
