package reach_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/internal/net/reach"
)

// TestCheck checks that each error suggests the address that the user probably meant.
func TestCheck(t *testing.T) {
	for address, want := range map[string]string{
		"ztd-1:7401": "", "[::1]:7401": "", "10.0.0.1:1": "",
		"https://ztd-1:7401":  `"https://ztd-1:7401" is not in host:port format; use ztd-1:7401`,
		"http://ztd-1":        `"http://ztd-1" is not in host:port format; use ztd-1:7401`,
		"https://ztd-1:99/v1": `"https://ztd-1:99/v1" is not in host:port format; use ztd-1:99`,
		"ztd-1":               `"ztd-1" is not in host:port format; use ztd-1:7401`,
		"ztd-1:":              `"ztd-1:" is not in host:port format; use ztd-1:7401`,
		"::1":                 `"::1" is not in host:port format; use [::1]:7401`,
		":7401":               `":7401" is not in host:port format; use HOST:7401`,
		"ztd-1:99999":         `"ztd-1:99999" is not in host:port format; use ztd-1:7401`,
		"":                    `"" is not in host:port format; use HOST:7401`,
	} {
		err := reach.Node.Check(address)
		if got := ""; err != nil {
			got = err.Error()
			if got != want {
				t.Errorf("%q: %s\nwant %s", address, got, want)
			}
		} else if want != "" {
			t.Errorf("%q is accepted", address)
		}
	}
}

// TestIsTemporary checks that only errors that a restart can resolve are temporary.
func TestIsTemporary(t *testing.T) {
	dial := func(err error) error { return reach.Admin.Explain("ztd-1:7400", &net.OpError{Op: "dial", Err: err}) }
	for _, err := range []error{dial(syscall.ECONNREFUSED), dial(syscall.EHOSTUNREACH), dial(io.EOF), dial(context.DeadlineExceeded), dial(&net.DNSError{IsTimeout: true})} {
		if !reach.IsTemporary(err) {
			t.Errorf("not waited for: %v", err)
		}
	}
	for _, err := range []error{dial(&net.DNSError{IsNotFound: true}), dial(x509.UnknownAuthorityError{}), dial(tls.AlertError(42))} {
		if reach.IsTemporary(err) {
			t.Errorf("waited for: %v", err)
		}
	}
}
