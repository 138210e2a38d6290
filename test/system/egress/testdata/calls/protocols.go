package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/textproto"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

const timeout = 20 * time.Second

// kept holds the connections that stay open, because the garbage collector would close them.
var kept sync.Map

// clients holds the client of each protocol. It returns the text that the server has sent, and the expected text.
var clients = map[string]func(c call, conn net.Conn) (got, want string){
	"greeting": func(c call, conn net.Conn) (string, string) { return line(conn), c.address },
	"short":    func(c call, conn net.Conn) (string, string) { return echo(conn, "hi\n"), c.address },
	"long":     func(c call, conn net.Conn) (string, string) { return echo(conn, "select 1\n"), c.address },
	"tls": func(c call, conn net.Conn) (string, string) {
		return echo(tls.Client(conn, &tls.Config{ServerName: c.name, InsecureSkipVerify: true}), "select 1\n"), c.address
	},
	"http": func(c call, conn net.Conn) (string, string) {
		return request(conn, "GET", c.path, strings.TrimSuffix(c.server(), ":80"), ""), c.address + " " + c.path
	},
	"websocket": func(c call, conn net.Conn) (string, string) {
		return request(conn, "GET", "/", c.server(), "websocket"), c.address
	},
	"upgrade": func(c call, conn net.Conn) (string, string) {
		return request(conn, "GET", "/", c.server(), "SPDY/3.1"), c.address
	},
	"connect": func(c call, conn net.Conn) (string, string) {
		return request(conn, "CONNECT", "far.test:443", "far.test:443", ""), c.address
	},
	"absolute":      absolute("far.test"),
	"absolute-port": absolute("far.test:9000"),
	"other-host": func(c call, conn net.Conn) (string, string) {
		return request(conn, "GET", "/", "far.test", ""), c.address + " /"
	},
	"h2c": func(c call, conn net.Conn) (string, string) {
		t := &http.Transport{Protocols: onlyH2C(), DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
		response, err := (&http.Client{Transport: t, Timeout: timeout}).Get("http://" + c.server())
		if err != nil {
			return err.Error(), c.address
		}
		return line(response.Body), c.address
	},
}

// absolute returns a client that asks a forward proxy for a URL.
func absolute(host string) func(call, net.Conn) (string, string) {
	return func(c call, conn net.Conn) (string, string) {
		url := "http://" + host + "/"
		got := request(conn, "GET", url, host, "")
		if c.port == 80 && os.Args[3] == "record" { // Envoy shortens the URL of a request that it reads
			got = strings.Replace(got, " /", " "+url, 1)
		}
		return got, c.address + " " + url
	}
}

func (c call) run() error {
	to := c.server()
	if c.unlisted {
		to = c.byAddress().server()
	}
	conn, err := net.DialTimeout("tcp", to, timeout)
	if err != nil {
		return err
	}
	if c.open {
		kept.Store(conn, true)
	} else {
		defer conn.Close()
	}
	conn.SetDeadline(time.Now().Add(timeout))
	if got, want := clients[c.protocol](c, conn); got != want {
		return fmt.Errorf("got %q, want %q", got, want)
	}
	return nil
}

func onlyH2C() *http.Protocols {
	p := &http.Protocols{}
	p.SetUnencryptedHTTP2(true)
	return p
}

// line returns the next line, or the text of an error.
func line(r io.Reader) string {
	text, err := textproto.NewReader(bufio.NewReader(r)).ReadLine()
	if err != nil {
		return err.Error()
	}
	return text
}

func echo(conn net.Conn, message string) string {
	if _, err := io.WriteString(conn, message); err != nil {
		return err.Error()
	}
	return line(conn)
}

// request sends a request byte for byte. It returns the response's body, or the first reply in a tunnel.
func request(conn net.Conn, method, target, host, upgrade string) string {
	head := method + " " + target + " HTTP/1.1\r\nHost: " + host + "\r\n"
	if upgrade != "" {
		head += "Connection: Upgrade\r\nUpgrade: " + upgrade + "\r\n"
	}
	io.WriteString(conn, head+"\r\n")
	response, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: method})
	switch {
	case err != nil:
		return err.Error()
	case response.StatusCode > 200:
		return response.Status + " " + response.Header.Get("x-ztmesh-reason")
	case upgrade != "" || method == "CONNECT":
		return echo(conn, "select 1\n")
	}
	return line(response.Body)
}

// serve starts the servers of the calls. Every server replies with its own address.
func serve(calls []call) {
	certificate, err := tls.LoadX509KeyPair("server.pem", "server.key")
	if err != nil {
		log.Fatal(err)
	}
	started := map[string]bool{}
	for _, c := range calls {
		at := net.JoinHostPort(c.address, strconv.Itoa(c.port))
		if started[at] {
			continue
		}
		started[at] = true
		l, err := net.Listen("tcp", at)
		if err != nil {
			log.Fatal(err)
		}
		if c.protocol == "h2c" {
			go (&http.Server{Protocols: onlyH2C(), Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, c.address) })}).Serve(l)
			continue
		}
		go func() {
			for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
				go respond(conn, c, &tls.Config{Certificates: []tls.Certificate{certificate}})
			}
		}()
	}
}

type peekedConn struct {
	net.Conn
	r *bufio.Reader
}

func (c peekedConn) Read(p []byte) (int, error) { return c.r.Read(p) }

// respond serves TLS, HTTP and a line protocol on the same port.
func respond(conn net.Conn, c call, config *tls.Config) {
	defer conn.Close()
	if c.protocol == "greeting" {
		fmt.Fprintln(conn, c.address)
	}
	r := bufio.NewReader(conn)
	if first, _ := r.Peek(1); string(first) == "\x16" {
		conn = tls.Server(peekedConn{conn, r}, config)
		r = bufio.NewReader(conn)
	}
	for lines := textproto.NewReader(r); ; {
		text, err := lines.ReadLine()
		if err != nil {
			return
		}
		words := strings.Fields(text)
		if len(words) != 3 {
			fmt.Fprintln(conn, c.address)
			continue
		}
		switch header, _ := lines.ReadMIMEHeader(); {
		case words[0] == "CONNECT":
			io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\n")
		case header.Get("Upgrade") != "":
			io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: "+header.Get("Upgrade")+"\r\n\r\n")
		default:
			body := c.address + " " + words[1] + "\n"
			fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
		}
	}
}
