// Package e2e_test tests complete meshes with real servers, real Envoy proxies and raw requests.
// Authorization decisions for individual requests are tested in internal/zttest/envoyoracle.
package e2e_test

import (
	"bytes"
	"crypto/tls"
	"io"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// parallelRequests limits the number of concurrent requests. Requests run concurrently because Envoy takes a
// second to close a connection after a malformed request.
const parallelRequests = 8

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// echo sends data to a TCP port, and returns status 200 if the data is echoed back.
func echo(t *testing.T, in *mesh.Instance, port uint32, as *tls.Certificate) mesh.Answer {
	t.Helper()
	c, err := in.Dial(port, as)
	if err != nil {
		return in.AnswerOf(err)
	}
	defer c.Close()
	sent := []byte("x\n")
	if _, err := c.Write(sent); err != nil {
		return in.AnswerOf(err)
	}
	got := make([]byte, len(sent))
	if _, err := io.ReadFull(c, got); err != nil {
		return in.AnswerOf(err)
	}
	if !bytes.Equal(got, sent) {
		t.Errorf("%s sent back %q", in.Workload, got)
	}
	return mesh.Answer{Status: 200}
}
