//go:build system

package onboard

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
)

// inNamespace is set when the test process runs in its own network namespace.
const inNamespace = "ZT_ONBOARD_NAMESPACE"

// TestHost onboards real listeners in a new network namespace.
func TestHost(t *testing.T) {
	t.Parallel()
	if os.Getenv(inNamespace) == "" {
		cmd := exec.CommandContext(t.Context(), "unshare", "--map-root-user", "--net", os.Args[0], "-test.run", "^"+t.Name()+"$", "-test.v")
		cmd.Env = append(os.Environ(), inNamespace+"=1")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("in a namespace: %v\n%s", err, out)
		}
		return
	}
	enableLoopback(t)
	listen := func(address string) net.Listener {
		l, err := net.Listen("tcp4", address)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		return l
	}
	both := &http.Server{Protocols: new(http.Protocols)}
	both.Protocols.SetHTTP1(true)
	both.Protocols.SetUnencryptedHTTP2(true)
	secure := httptest.NewUnstartedServer(nil)
	secure.Listener.Close()
	secure.Listener = listen(":8004")
	secure.StartTLS()
	greeter := listen(":8005")
	go http.Serve(listen(":8001"), nil)
	go grpc.NewServer().Serve(listen(":8002"))
	go both.Serve(listen(":8003"))
	go func() {
		for conn, err := greeter.Accept(); err == nil; conn, err = greeter.Accept() {
			io.WriteString(conn, "220 ready\r\n")
			conn.Close()
		}
	}()
	for _, address := range []string{":22", ":3306", ":5432", "127.0.0.1:9000"} {
		listen(address)
	}
	udp, err := net.ListenPacket("udp4", ":8125")
	if err != nil {
		t.Fatal(err)
	}
	defer udp.Close()

	listeners, err := Listeners("/proc")
	if err != nil {
		t.Fatal(err)
	}
	host := HostOptions{Name: "orders"}
	onboard := func() *Result {
		r, err := Host(listeners, host, Options{Namespaces: []string{"shop"}, Now: start, Until: start.Add(time.Hour)})
		if err != nil {
			t.Fatal(err)
		}
		parse(t, r.YAML())
		return r
	}
	r := onboard()
	equal(t, "ports", ports(r), []string{"orders 3306/server-first 5432/tcp 8001/tcp 8002/tcp 8003/tcp 8004/tcp 8005/tcp"})
	wantNotes(t, r, "guess: shop/orders:8001", "to the mesh: 0.0.0.0:22 (onboard.test)", "loopback address: 127.0.0.1:9000", "only TCP: 0.0.0.0:8125", "intercept: [root]")

	// A busy machine can miss a response, so the test retries with longer waits.
	want := []string{"orders 3306/server-first 5432/tcp 8001/http 8002/http2 8003/tcp 8004/tcp 8005/server-first"}
	for wait := 200 * time.Millisecond; ; wait *= 4 {
		for i := range listeners {
			listeners[i].Observed = ""
		}
		Probe(t.Context(), listeners, host, wait)
		if r = onboard(); ports(r)[0] == want[0] && !hasNote(r, "guess:") || wait > 10*time.Second {
			break
		}
	}
	equal(t, "probed ports", ports(r), want)
	equal(t, "guesses after probing", hasNote(r, "guess:"), false)
}

func enableLoopback(t *testing.T) {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(fd)
	request, _ := unix.NewIfreq("lo")
	request.SetUint16(unix.IFF_UP)
	if err := unix.IoctlIfreq(fd, unix.SIOCSIFFLAGS, request); err != nil {
		t.Fatal(err)
	}
}
