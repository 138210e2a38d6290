package xds_test

import (
	"bufio"
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

// slowDigest reads more slowly than the proxies can write, and returns the length and the hash of the data.
func slowDigest(r io.Reader, pause time.Duration) string {
	hash, total := sha256.New(), int64(0)
	for n, err := int64(0), error(nil); err == nil; total += n {
		time.Sleep(pause)
		n, err = io.CopyN(hash, r, 1<<20)
	}
	return fmt.Sprintf("%d bytes, %x", total, hash.Sum(nil))
}

// TestTunnelHalfClose checks that a tunnel to an external service delivers all data after either side has finished sending.
func TestTunnelHalfClose(t *testing.T) {
	t.Parallel()
	data := make([]byte, 24<<20) // more than all buffers hold
	rand.Read(data)
	conf, servers := classifiedServices(t)
	servers["ext/shop/mysql/mysql.example"] = newRawServer(t, "127.0.0.1:0", func(conn net.Conn) {
		r := bufio.NewReader(conn)
		switch kind, _ := r.Peek(1); string(kind) {
		case "d":
			_, _ = conn.Write(data[:6<<20])
		case "r":
			time.Sleep(time.Second) // lets all buffers fill before the server rejects the upload
		default:
			fmt.Fprint(conn, slowDigest(r, 50*time.Millisecond))
		}
	})
	data[0] = 'u'
	s := newClassifier(t, conf, false, servers)
	const head = "CONNECT mysql.example:3306 HTTP/1.1\r\nHost: mysql.example:3306\r\nContent-Length: 0\r\n\r\n"
	open := func(parts ...string) (*net.TCPConn, *bufio.Reader) {
		conn := s.connect(xds.EgressPort).(*net.TCPConn)
		for _, part := range parts {
			fmt.Fprint(conn, part)
		}
		return conn, bufio.NewReader(conn)
	}
	opened := func(r *bufio.Reader) {
		t.Helper()
		resp, err := http.ReadResponse(r, &http.Request{Method: http.MethodConnect})
		if check(t, err); resp.StatusCode != http.StatusOK || resp.ProtoMinor != 1 || resp.ContentLength > 0 || resp.TransferEncoding != nil {
			t.Fatalf("the tunnel did not open: %+v", resp)
		}
	}

	for _, tt := range []struct {
		size  int
		early bool // the client does not wait for the response
	}{{0, false}, {1, false}, {len(data), false}, {len(data), true}} {
		conn, r := open(head[:3], head[3:20], head[20:])
		if !tt.early {
			opened(r)
		}
		_, err := conn.Write(data[:tt.size])
		check(t, err)
		if check(t, conn.CloseWrite()); tt.early {
			opened(r)
		}
		if got, err := io.ReadAll(r); err != nil || string(got) != slowDigest(bytes.NewReader(data[:tt.size]), 0) {
			t.Errorf("an upload %+v: the server reported %q, %v", tt, got, err)
		}
	}

	conn, r := open(head)
	opened(r)
	_, err := fmt.Fprint(conn, "r")
	for err == nil {
		_, err = conn.Write(data)
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("an upload did not fail after its server had closed the connection")
	}

	for _, halfClosed := range []bool{false, true} {
		conn, r := open(head)
		check(t, conn.SetReadBuffer(64<<10))
		opened(r)
		if fmt.Fprint(conn, "d"); halfClosed {
			check(t, conn.CloseWrite())
		}
		time.Sleep(1500 * time.Millisecond) // longer than Envoy's default delay for a close
		if got, want := slowDigest(r, 0), slowDigest(bytes.NewReader(data[:6<<20]), 0); got != want {
			t.Errorf("a download (half-closed: %v): got %s, want %s", halfClosed, got, want)
		}
	}
}

// TestOnlyTunnelsAreConverted checks that a method which starts like CONNECT does not lead a connection past the policy.
func TestOnlyTunnelsAreConverted(t *testing.T) {
	t.Parallel()
	conf, servers := classifiedServices(t)
	s := newClassifier(t, conf, false, servers)
	const request = "%s http://pay.example/ HTTP/1.1\r\nHost: pay.example\r\n\r\n"
	statuses := func(methods ...string) (out []int) {
		conn := s.connect(xds.EgressPort)
		r := bufio.NewReader(conn)
		for _, method := range methods {
			fmt.Fprintf(conn, request, method)
			resp, err := http.ReadResponse(r, nil)
			if err != nil {
				break
			}
			_, _ = io.Copy(io.Discard, resp.Body)
			out = append(out, resp.StatusCode)
			resp.Body.Close()
		}
		return out
	}
	s.eventually("the allowed and the denied method", "[200 403]", func() string { return fmt.Sprint(statuses("GET", "DELETE")) })
	for _, first := range []string{"CONNEX", "CONNECTED"} {
		if got := statuses(first, "DELETE"); !slices.Equal(got, []int{403, 403}) {
			t.Errorf("%s and then DELETE got the statuses %v, want both to be denied", first, got)
		}
	}
}
