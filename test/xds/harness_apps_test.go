package xds_test

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

// newNamedEcho starts an application that responds with its name, the request's Host, and any headers that
// the caller's proxy must not add.
func newNamedEcho(t *testing.T, name string) (target string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	s := &http.Server{ReadHeaderTimeout: patience, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, name, " ", r.Host, r.Header.Get("X-Ztmesh-Target"))
	})}
	go s.Serve(l)
	t.Cleanup(func() { s.Close() })
	return l.Addr().String()
}

// externalHandler returns a handler that responds with the SNI, protocol and headers of the
// request.
func externalHandler() http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set(xds.ReasonHeader, "forged")
		fmt.Fprintf(w, "sni=%s\n", r.TLS.ServerName)
		fmt.Fprintf(w, "proto=%s\n", r.Proto)
		echo().ServeHTTP(w, r)
	})
}

func (w externalServer) port() uint32 { return uint32(w.addr.Port()) }

// newUpgradeApp starts an application that accepts every upgrade.
func newUpgradeApp(t *testing.T) (target string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				var head strings.Builder
				for r := bufio.NewReader(c); !strings.HasSuffix(head.String(), "\r\n\r\n"); {
					line, err := r.ReadString('\n')
					if err != nil {
						return
					}
					head.WriteString(line)
				}
				if strings.Contains(strings.ToLower(head.String()), "\r\nupgrade: ") {
					_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n")
					_, _ = io.Copy(io.Discard, c)
					return
				}
				_, _ = io.WriteString(c, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
			}()
		}
	}()
	t.Cleanup(func() { _ = l.Close(); <-done })
	return l.Addr().String()
}

// externalServer is an external server with its own CA.
type externalServer struct {
	addr netip.AddrPort
	ca   string // PEM
}

func newExternalServer(t *testing.T, host string, h http.Handler) externalServer {
	t.Helper()
	return newTLSServer(t, host, h, elliptic.P256(), &tls.Config{MinVersion: tls.VersionTLS12})
}

// newTLSServer is like newExternalServer, but takes the curve of the server's key and the TLS settings.
func newTLSServer(t *testing.T, host string, h http.Handler, curve elliptic.Curve, config *tls.Config) externalServer {
	t.Helper()
	key, err := ecdsa.GenerateKey(curve, rand.Reader)
	check(t, err)
	ca := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "outside"}, IsCA: true, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour), KeyUsage: x509.KeyUsageCertSign,
	}
	root, err := x509.CreateCertificate(rand.Reader, ca, ca, &key.PublicKey, key)
	check(t, err)
	leaf := &x509.Certificate{
		SerialNumber: big.NewInt(2), DNSNames: []string{host}, NotBefore: ca.NotBefore, NotAfter: ca.NotAfter,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, leaf, ca, &key.PublicKey, key)
	check(t, err)
	s := httptest.NewUnstartedServer(h)
	s.EnableHTTP2 = true
	s.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError) // handshakes are supposed to fail
	s.TLS, config.Certificates = config, []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}
	s.StartTLS()
	t.Cleanup(s.Close)
	return externalServer{
		addr: s.Listener.Addr().(*net.TCPAddr).AddrPort(),
		ca:   string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root})),
	}
}

func (w externalServer) endpoints(cluster string) *xds.Resource {
	return xds.Endpoints(cluster, []xds.Endpoint{{Address: w.addr.Addr().String(), Port: uint32(w.addr.Port())}})
}

// newEcho starts an application that responds with the headers of the request.
func newEcho(t *testing.T) (target string) {
	t.Helper()
	s := httptest.NewServer(echo())
	t.Cleanup(s.Close)
	return s.Listener.Addr().String()
}

func echo() http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s %s host=%s\n", r.Method, r.RequestURI, r.Host)
		_ = r.Header.Write(w)
	})
}

// receivedHeader returns the value of a header that the application received.
func (a answer) receivedHeader(name string) string {
	for line := range strings.Lines(a.body) {
		if k, v, ok := strings.Cut(strings.TrimSpace(line), ": "); ok && strings.EqualFold(k, name) {
			return v
		}
	}
	return ""
}
