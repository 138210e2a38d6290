package intercept

import (
	"errors"
	"net"
	"time"
)

// A lifeline is a TCP connection from this process to itself. The kernel closes the connection when the
// process ends, even if the process is killed, and a rule observes the closing packet.
type lifeline struct{ client, server net.Conn }

func newLifeline() (*lifeline, error) {
	l, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	defer l.Close()
	client, err := net.DialTimeout("tcp4", l.Addr().String(), 10*time.Second)
	if err != nil {
		return nil, err
	}
	for {
		server, err := l.Accept()
		if err != nil {
			return nil, errors.Join(err, client.Close())
		}
		if server.RemoteAddr().String() == client.LocalAddr().String() {
			return &lifeline{client, server}, nil
		}
		server.Close() // another process connected first
	}
}

func (l *lifeline) close() {
	if l != nil {
		l.client.Close()
		l.server.Close()
	}
}
