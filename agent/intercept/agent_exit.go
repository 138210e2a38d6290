package intercept

import (
	"errors"
	"net"
	"os"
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

// OpenLifeline returns both ends of a loopback connection, and its ports for Rules.EnvoyLifeline. The caller must pass
// the ends to a new Envoy process, and then close them.
func OpenLifeline() ([]*os.File, LeasePorts, error) {
	l, err := newLifeline()
	if err != nil {
		return nil, LeasePorts{}, err
	}
	defer l.close()
	var ends []*os.File
	for _, conn := range []net.Conn{l.client, l.server} {
		tcp := conn.(*net.TCPConn)
		_ = tcp.SetKeepAlive(false) // a probe that a firewall drops would end the connection
		end, err := tcp.File()
		if err != nil {
			return nil, LeasePorts{}, err // the garbage collector closes the other end
		}
		ends = append(ends, end)
	}
	return ends, l.ports(), nil
}

// The ports method returns the zero value if l is nil.
func (l *lifeline) ports() LeasePorts {
	if l == nil {
		return LeasePorts{}
	}
	return LeasePorts{uint16(l.client.LocalAddr().(*net.TCPAddr).Port), uint16(l.server.LocalAddr().(*net.TCPAddr).Port)}
}

func (l *lifeline) close() {
	if l != nil {
		l.client.Close()
		l.server.Close()
	}
}
