package admission

import (
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
)

// Recorder records a rejected connection. The principal is "nobody" if the client is unknown.
type Recorder func(principal, port string, from net.Addr, code codes.Code, reason string)

// isAboutIdentity reports whether a handshake failed because the client's certificate was rejected. Other
// handshake failures are not recorded.
func isAboutIdentity(err error) bool {
	var bad *tls.CertificateVerificationError
	var role *identity.RoleError
	return errors.As(err, &bad) || errors.As(err, &role) || pinnedtext.BadCertificate(err.Error()) && !strings.Contains(err.Error(), "remote error") ||
		errors.Is(err, identity.ErrOtherEpoch)
}

// RecordRefusals wraps transport credentials so that the Recorder is called whenever a handshake fails
// because of the client's certificate.
func RecordRefusals(port string, c credentials.TransportCredentials, record Recorder) credentials.TransportCredentials {
	return &refusalRecorder{c, port, record}
}

type refusalRecorder struct {
	credentials.TransportCredentials
	port   string
	record Recorder
}

func (r *refusalRecorder) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := r.TransportCredentials.ServerHandshake(c)
	if err != nil && isAboutIdentity(err) {
		r.record("nobody", r.port, c.RemoteAddr(), codes.Unauthenticated, err.Error())
	}
	return conn, info, err
}

func (r *refusalRecorder) Clone() credentials.TransportCredentials {
	return &refusalRecorder{r.TransportCredentials.Clone(), r.port, r.record}
}

// HTTPErrorLog returns a writer for an http.Server's error log. The writer calls the Recorder for each
// rejected client certificate. An http.Server exposes failed handshakes only through log lines such as this
// one:
//
//	http: TLS handshake error from 192.0.2.7:4711: tls: failed to verify certificate: ...
func HTTPErrorLog(port string, record Recorder, log *slog.Logger) io.Writer {
	return &httpErrorLog{port, record, log}
}

type httpErrorLog struct {
	port   string
	record Recorder
	log    *slog.Logger
}

func (h *httpErrorLog) Write(b []byte) (int, error) {
	line := strings.TrimSpace(string(b))
	h.log.Debug(h.port, "error", line) // errors caused by unknown clients need no operator action
	if rest, ok := strings.CutPrefix(line, "http: TLS handshake error from "); ok {
		from, reason, _ := strings.Cut(rest, ": ")
		if addr, err := net.ResolveTCPAddr("tcp", from); err == nil && isAboutIdentity(errors.New(reason)) {
			h.record("nobody", h.port, addr, codes.Unauthenticated, reason)
		}
	}
	return len(b), nil
}
