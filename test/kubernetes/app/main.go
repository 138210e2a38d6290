// Command app is the application that runs in the test pods. It is not aware of the mesh.
//
// Usage:
//
//	app                  waits for SIGTERM, like a pod's sandbox container
//	app serve            serves HTTP on 8080 and 8081, HTTPS on 8443, gRPC on 9090 and TCP on 5432 until SIGTERM
//	app call CALL...     prints the outcome of each call: "GET URL [HOST]", "GRPC ADDRESS", "WEBSOCKET ADDRESS" or "TCP ADDRESS [TEXT]"
//	app survey N CALL... makes each call N times, and prints the distinct outcomes of each call in JSON
//	app resolve NAME     prints the addresses of a name
//	app load GAP CALL... repeats the calls every GAP until stdin is closed, and prints a count for each outcome
//	app outage CALL      repeats a call until stdin is closed, and prints the Unix time in milliseconds at which the last failure ended
//	app hold ADDRESS     uses one TCP connection until it is terminated, and prints the connection's age
//	app listen ADDRESS   is like hold, but sends nothing
//
// The environment variable TIMEOUT sets the time limit of a call. The default is 20s.
package main

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/signal"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/net/websocket"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

var timeout = must(time.ParseDuration(cmp.Or(os.Getenv("TIMEOUT"), "20s")))

func main() {
	http.DefaultTransport.(*http.Transport).TLSClientConfig = &tls.Config{InsecureSkipVerify: true} // the pods use a self-signed certificate
	switch append(os.Args, "")[1] {
	case "call":
		for _, c := range os.Args[2:] {
			fmt.Println(call(c))
		}
	case "survey":
		survey(must(strconv.Atoi(os.Args[2])), os.Args[3:])
	case "resolve":
		fmt.Println(strings.Join(must(net.LookupHost(os.Args[2])), " "))
	case "load":
		load(must(time.ParseDuration(os.Args[2])), os.Args[3:])
	case "outage":
		outage(os.Args[2])
	case "hold", "listen":
		hold(os.Args[2], os.Args[1] == "listen")
	case "serve":
		serve()
		fallthrough
	default:
		stop := make(chan os.Signal, 1)
		signal.Notify(stop, syscall.SIGTERM)
		<-stop
	}
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}

func serve() {
	name, checks, rpc := must(os.Hostname()), health.NewServer(), grpc.NewServer()
	healthv1.RegisterHealthServer(rpc, checks)
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, name, " as ", r.Host) })
	http.HandleFunc("/ready", func(w http.ResponseWriter, _ *http.Request) {
		if _, err := os.Stat("/dev/shm/unready"); err == nil {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	delay := must(time.ParseDuration(cmp.Or(os.Getenv("DELAY"), "0s")))
	http.HandleFunc("/release", func(w http.ResponseWriter, _ *http.Request) {
		time.Sleep(delay)
		fmt.Fprint(w, os.Getenv("RELEASE"))
	})
	http.HandleFunc("/key", func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.Header.Get("X-Api-Key")) })
	http.HandleFunc("/client", func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.Header.Get("X-Real-Ip")) })
	http.HandleFunc("/caller", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, netip.MustParseAddrPort(r.RemoteAddr).Addr())
	})
	spiffeID := regexp.MustCompile(`URI=([^;,]+)`)
	http.HandleFunc("/identity", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, name)
		if m := spiffeID.FindStringSubmatch(r.Header.Get("X-Forwarded-Client-Cert")); m != nil {
			fmt.Fprint(w, " for ", m[1])
		}
	})
	http.Handle("/socket", websocket.Handler(func(conn *websocket.Conn) {
		line, _ := bufio.NewReader(conn).ReadString('\n')
		fmt.Fprint(conn, name, " got ", line)
	}))
	secure := &httptest.Server{Listener: must(net.Listen("tcp", ":8443")), Config: &http.Server{}}
	if text := []byte(os.Getenv("CERTIFICATE")); len(text) > 0 {
		secure.TLS = &tls.Config{Certificates: []tls.Certificate{must(tls.X509KeyPair(text, text))}}
	}
	secure.StartTLS()
	go http.Serve(must(net.Listen("tcp4", podAddress()+":8081")), http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { // not on loopback
		fmt.Fprint(w, name, " on its own address")
	}))
	db := must(net.Listen("tcp", ":5432"))
	go rpc.Serve(must(net.Listen("tcp", ":9090")))
	go http.Serve(must(net.Listen("tcp", ":8080")), nil)
	go func() {
		for {
			conn := must(db.Accept())
			go func() {
				defer conn.Close()
				fmt.Fprintln(conn, name)
				io.Copy(conn, conn)
			}()
		}
	}()
}

func podAddress() string {
	for _, a := range must(net.InterfaceAddrs()) {
		if ip := a.(*net.IPNet).IP; ip.To4() != nil && ip.IsGlobalUnicast() {
			return ip.String()
		}
	}
	panic("the pod has no IPv4 address")
}

func call(text string) string {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	words := append(strings.Fields(text), "")
	switch words[0] {
	case "GRPC":
		conn := must(grpc.NewClient("passthrough:///"+words[1], grpc.WithTransportCredentials(insecure.NewCredentials())))
		defer conn.Close()
		_, err := healthv1.NewHealthClient(conn).Check(ctx, &healthv1.HealthCheckRequest{})
		return strings.TrimSpace(status.Code(err).String() + " " + status.Convert(err).Message())
	case "WEBSOCKET":
		conn, err := must(websocket.NewConfig("ws://"+words[1]+"/socket", "http://"+words[1])).DialContext(ctx)
		if err != nil {
			return "failed: " + err.Error()
		}
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(timeout))
		fmt.Fprintln(conn, "ping")
		reply, _ := bufio.NewReader(conn).ReadString('\n')
		return strings.TrimSpace(reply)
	case "TCP":
		conn, err := net.DialTimeout("tcp", words[1], timeout)
		if err != nil {
			return "failed: " + err.Error()
		}
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(timeout))
		if words[2] != "" {
			fmt.Fprintln(conn, words[2])
		}
		greeting, err := bufio.NewReader(conn).ReadString('\n')
		if err != nil {
			return "failed: " + err.Error()
		}
		return "hello " + strings.TrimSpace(greeting)
	}
	req := must(http.NewRequestWithContext(ctx, words[0], words[1], nil))
	req.Host = words[2]
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "failed: " + err.Error()
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	return fmt.Sprint(resp.StatusCode, " ", strings.Join(strings.Fields(string(body)), " "))
}

// untilEndOfInput returns a context that ends when stdin is closed.
func untilEndOfInput() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Minute)
	go func() {
		io.Copy(io.Discard, os.Stdin)
		cancel()
	}()
	fmt.Println("started")
	return ctx
}

func outage(request string) {
	var ended int64
	for ctx, tick := untilEndOfInput(), time.Tick(50*time.Millisecond); ctx.Err() == nil; <-tick {
		if !strings.HasPrefix(call(request), "200 ") {
			ended = time.Now().UnixMilli()
		}
	}
	fmt.Println(ended)
}

func load(gap time.Duration, calls []string) {
	ctx, outcomes := untilEndOfInput(), map[string]int{}
	for tick := time.Tick(gap); ctx.Err() == nil; <-tick {
		for _, c := range calls {
			start := time.Now()
			outcome := call(c)
			if strings.HasPrefix(outcome, "failed") || strings.HasPrefix(outcome, "Unavailable") {
				outcome += fmt.Sprintf(" (%s at %s, after %s)", c, start.Format("15:04:05.000"), time.Since(start))
			}
			outcomes[outcome]++
		}
	}
	for outcome, n := range outcomes {
		fmt.Println(n, outcome)
	}
}

func hold(address string, silent bool) {
	conn, opened := must(net.Dial("tcp", address)), time.Now()
	conn.SetDeadline(time.Now().Add(5 * time.Minute))
	lines := bufio.NewReader(conn)
	must(lines.ReadString('\n'))
	fmt.Println("started")
	for range time.Tick(100 * time.Millisecond) {
		if !silent {
			fmt.Fprintln(conn, "ping")
		}
		if _, err := lines.ReadString('\n'); err != nil {
			fmt.Println(time.Since(opened), err)
			return
		}
	}
}
