package loadgen

import (
	"bytes"
	"io"
	"net"
	"testing"
)

// NewApp runs an application that responds to every HTTP/1.1 request with the same few bytes. The response to a
// request for /chunked has no Content-Length.
func NewApp(b *testing.B) (target string) {
	b.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go answer(c)
		}
	}()
	b.Cleanup(func() { l.Close(); <-done })
	return l.Addr().String()
}

func answer(c net.Conn) {
	defer c.Close()
	buf := make([]byte, 16<<10)
	for {
		// Requests have no body and are not pipelined, so the end of a request is always at the end of a
		// read.
		n, err := c.Read(buf)
		if err != nil {
			return
		}
		for n < 4 || string(buf[n-4:n]) != "\r\n\r\n" {
			more, err := c.Read(buf[n:])
			if err != nil {
				return
			}
			n += more
		}
		response := "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 3\r\n\r\nok\n"
		if bytes.HasPrefix(buf, []byte("GET /chunked ")) {
			response = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nok\n\r\n0\r\n\r\n"
		}
		if _, err := io.WriteString(c, response); err != nil {
			return
		}
	}
}
