package hostnet

import (
	"io"
	"net"
	"net/netip"
	"testing"
	"time"
)

// TestPassthrough checks that forwarded connections survive the handover to Envoy, and end when the passthrough stops.
func TestPassthrough(t *testing.T) {
	echo, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer echo.Close()
	go func() {
		for conn, err := echo.Accept(); err == nil; conn, err = echo.Accept() {
			go func() {
				io.Copy(conn, conn)
				io.WriteString(conn, "bye")
				conn.Close()
			}()
		}
	}()
	var p passthrough
	if p.replacesEnvoy() {
		t.Error("the pod is ready before the passthrough has started")
	}
	destinations := make(chan net.Addr, 1)
	if err := p.start("127.0.0.1:0", func(*net.TCPConn) (netip.AddrPort, error) { return netip.ParseAddrPort((<-destinations).String()) }); err != nil {
		t.Fatal(err)
	}
	defer p.stop()
	address := p.listener.Addr()
	dial := func(destination net.Addr) *net.TCPConn {
		destinations <- destination
		conn, err := net.DialTCP("tcp", nil, address.(*net.TCPAddr))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		conn.SetDeadline(time.Now().Add(time.Minute))
		return conn
	}
	echoes := func(conn net.Conn) bool {
		conn.Write([]byte("x"))
		n, _ := conn.Read(make([]byte, 1))
		return n == 1
	}
	if _, err := dial(address).Read(make([]byte, 1)); err != io.EOF {
		t.Errorf("a direct connection to the port ended with %v, want EOF", err)
	}
	half := dial(echo.Addr())
	half.CloseWrite()
	if got, err := io.ReadAll(half); string(got) != "bye" {
		t.Errorf("a half-closed connection received %q, %v", got, err)
	}
	long := dial(echo.Addr())
	if !echoes(long) {
		t.Fatal("the connection is not forwarded")
	}
	if p.release(); !echoes(long) || !p.replacesEnvoy() {
		t.Error("the handover ended the connection or the pod's readiness")
	}
	p.stop()
	if _, err := long.Read(make([]byte, 1)); err != io.EOF {
		t.Errorf("after stop, the connection ended with %v, want EOF", err)
	}
}
