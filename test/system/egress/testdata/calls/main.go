// The calls command generates servers and calls from a seed, and plays either side of them.
//
//	calls SEED ROUND serve            serves until it is killed
//	calls SEED ROUND record           makes every call, prints the servers, and keeps some connections open
//	calls SEED ROUND check WARNINGS   makes every call again, and tries unrecorded hosts and ports
//	calls SEED ROUND mark N           calls a server that nothing else calls, and prints the server
package main

import (
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// unrecordedPort is a port on which every server listens, but which no recorded call uses.
const unrecordedPort = 4999

// A call is one connection to a server.
type call struct {
	protocol string // a key of clients
	address  string
	name     string // empty for a call by address
	port     int
	path     string
	open     bool // the connection stays open while suggest runs
	unlisted bool // DNS does not know the name, so the client dials the address
}

func (c call) server() string {
	if c.name == "" {
		return net.JoinHostPort(c.address, strconv.Itoa(c.port))
	}
	return net.JoinHostPort(c.name, strconv.Itoa(c.port))
}

// under returns a call to the name that the server's address has in a domain.
func (c call) under(domain string) call {
	c.name = strings.ReplaceAll(c.address, ".", "-") + "." + domain
	return c
}

func (c call) byAddress() call {
	c.name = ""
	return c
}

func (c call) as(protocol string, port int) call {
	c.protocol, c.port = protocol, port
	return c
}

var paths = []string{"/", "/./Packages", "//x", "/a%2Fb", "/a/../b", "/a;v=1/..;/b", `/a\b`, "/Q3%2520report", "/100%", "/a%00", "/%c0%ae?q=../%2F"}

// generate returns lists of calls. The calls of one list go to the same address, one after the other. Every kind of call
// occurs in every round.
func generate(seed uint64, round int) (lists [][]call) {
	random := rand.New(rand.NewPCG(seed, uint64(round)))
	add := func(protocol string, ports []int, more func(call) []call) {
		for _, port := range ports {
			if port == 0 {
				port = 10000 + random.IntN(10000)
			}
			c := call{protocol: protocol, address: fmt.Sprintf("10.1.%d.%d", round, 1+len(lists)), port: port, path: paths[random.IntN(len(paths))]}
			lists = append(lists, more(c.under("one.test")))
		}
	}
	some := func(ports ...int) []int {
		random.Shuffle(len(ports), func(i, j int) { ports[i], ports[j] = ports[j], ports[i] })
		return ports[:2]
	}
	alone := func(c call) []call { return []call{c} }
	open := func(c call) []call { c.open = true; return []call{c} }
	byAddress := func(c call) []call { return []call{c.byAddress()} }
	bothWays := func(c call) []call { return []call{c, c.byAddress()} }

	add("greeting", []int{2222, 443, 0}, alone)
	add("greeting", some(22, 80, 3307, 5432, 8443), alone)
	add("greeting", some(443, 3307, 8443, 0), open)
	add("greeting", some(443, 2222, 0), byAddress)
	add("short", []int{443, 0}, alone)
	add("short", some(80, 5432, 8443, 0), bothWays)
	add("long", some(443, 5432, 6379, 0), alone)
	add("long", some(80, 443, 5432, 0), open)
	add("tls", []int{443, 0}, alone)
	add("tls", some(443, 8443, 0), byAddress)
	add("tls", []int{443, 8443}, bothWays)
	add("tls", []int{443}, func(c call) []call {
		c.name, c.unlisted = fmt.Sprintf("unlisted-%d.test", round), true
		return []call{c}
	})
	add("http", []int{80}, func(c call) (all []call) {
		for _, c.path = range paths {
			all = append(all, c)
		}
		return all
	})
	add("http", []int{443, 8080, 8443, 0}, alone)
	add("http", some(80, 8080, 0), byAddress)
	add("http", []int{80, 8443}, bothWays)
	add("http", []int{80}, func(c call) []call { return []call{c, c.under("two.test")} })
	add("http", []int{80, 443, 8443}, func(c call) []call { return []call{c, c.as("tls", 443)} })
	add("websocket", some(443, 8080, 8443, 0), alone)
	add("websocket", []int{80}, open)
	add("h2c", []int{80, 8443, 0}, alone)
	add("connect", []int{3128, 8080, 0}, func(c call) []call { return []call{c, c.as("absolute", c.port)} })
	// The proxy reads the requests on these ports only after round 0, which gives the workload HTTP services.
	add("connect", []int{80, 8443}, alone)
	for _, protocol := range []string{"absolute", "absolute-port", "other-host", "upgrade"} {
		add(protocol, []int{80}, alone)
	}
	return lists
}

// unrecorded returns calls that resemble the recorded ones, but go to another port or host.
func unrecorded(lists [][]call, round int) (out [][]call) {
	for _, list := range lists {
		for _, c := range slices.CompactFunc(slices.Clone(list), func(a, b call) bool { return a.server() == b.server() }) {
			other := c
			if other.address = fmt.Sprintf("10.1.%d.%d", 100+round, 1+len(out)/3); c.name != "" {
				other = other.under("one.test")
			}
			out = append(out, []call{c.as(c.protocol, unrecordedPort)}, []call{other})
			// A server can share its address with a recorded one, but only these calls carry its name.
			shared := other
			if len(list) == 1 && !c.unlisted && c.name != "" && (c.protocol == "tls" || c.protocol == "websocket" && c.port == 80) {
				shared = c.under("three.test")
			}
			out = append(out, []call{shared})
		}
	}
	return out
}

func mark(round, n int) call {
	return call{protocol: "long", address: fmt.Sprintf("10.1.%d.%d", round, 250+n), port: 5432}
}

// each runs the lists concurrently, and exits if f reports a problem.
func each(lists [][]call, f func(call) error) {
	var wg sync.WaitGroup
	var failed sync.Once
	code := 0
	for _, list := range lists {
		wg.Go(func() {
			for _, c := range list {
				if err := f(c); err != nil {
					log.Printf("%+v: %v", c, err)
					failed.Do(func() { code = 1 })
				}
			}
		})
	}
	if wg.Wait(); code != 0 {
		os.Exit(code)
	}
}

func check(lists [][]call, round int, warnings string) {
	each(lists, func(c call) error {
		naming := strings.Join(regexp.MustCompile(`.* `+regexp.QuoteMeta(c.server())+`[ ,;].*`).FindAllString(warnings, -1), "\n")
		proxied := c.protocol == "connect" || strings.HasPrefix(c.protocol, "absolute")
		if proxied && !strings.Contains(naming, "forward proxy") {
			return fmt.Errorf("the warnings are %q, want one about a forward proxy", naming)
		}
		// A warning excuses only the calls that no Service can allow, and those that the records cannot tell from ordinary ones.
		unread := round == 0 && strings.Contains(naming, "did not read") && (proxied || c.protocol == "other-host" || c.protocol == "upgrade")
		if c.open = false; !unread && (!c.unlisted || naming == "") {
			return c.run()
		}
		return nil
	})
	each(unrecorded(lists, round), func(c call) error {
		if c.open = false; c.run() == nil {
			return fmt.Errorf("the call succeeded, want it refused because it was not recorded")
		}
		return nil
	})
}

func main() {
	log.SetFlags(0)
	seed, _ := strconv.ParseUint(os.Args[1], 10, 64)
	round, _ := strconv.Atoi(os.Args[2])
	lists := generate(seed, round)
	switch os.Args[3] {
	case "serve":
		serve(slices.Concat(slices.Concat(lists...), slices.Concat(unrecorded(lists, round)...), []call{mark(round, 0), mark(round, 1)}))
		fmt.Println("serving")
		time.Sleep(time.Hour)
	case "record":
		each(lists, call.run)
		for _, list := range lists {
			fmt.Println(list[0].server())
		}
		fmt.Println("recorded")
		time.Sleep(time.Hour)
	case "check":
		warnings, err := os.ReadFile(os.Args[4])
		if err != nil {
			log.Fatal(err)
		}
		check(lists, round, string(warnings))
	case "mark":
		n, _ := strconv.Atoi(os.Args[4])
		each([][]call{{mark(round, n)}}, call.run)
		fmt.Println(mark(round, n).address)
	}
}
