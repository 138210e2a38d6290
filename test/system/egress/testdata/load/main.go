// Command load is both ends of BenchmarkHTTPS. "load serve ADDRESS" runs an HTTPS server that requires a key.
// "load compare URL URL" prints the requests per second for each URL, and the median ratio of the second to the first.
package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	callers = 8
	rounds  = 61 // short, alternating slices let other load on the machine affect both URLs equally
	slice   = 100 * time.Millisecond
)

func main() {
	if os.Args[1] == "serve" {
		body := make([]byte, 1024)
		log.Fatal(http.ListenAndServeTLS(os.Args[2], "server.pem", "server.key", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Authorization") != "key" {
				w.WriteHeader(http.StatusUnauthorized)
			}
			w.Write(body)
		})))
	}
	client := &http.Client{Transport: &http.Transport{Proxy: http.ProxyFromEnvironment, MaxIdleConnsPerHost: callers, Protocols: &http.Protocols{}}}
	client.Transport.(*http.Transport).Protocols.SetHTTP1(true)
	var first, second, ratios []float64
	for range rounds {
		a, b := rate(client, os.Args[2]), rate(client, os.Args[3])
		first, second, ratios = append(first, a), append(second, b), append(ratios, b/a)
	}
	fmt.Printf("%.0f %.0f %.3f\n", median(first), median(second), median(ratios))
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// rate returns the requests per second during one slice.
func rate(client *http.Client, url string) float64 {
	var wg sync.WaitGroup
	var count atomic.Int64
	start := time.Now()
	for range callers {
		wg.Go(func() {
			for ; time.Since(start) < slice; count.Add(1) {
				resp, err := client.Get(url)
				if err != nil || resp.StatusCode != http.StatusOK {
					log.Fatal(url, resp, err)
				}
				io.Copy(io.Discard, resp.Body)
				resp.Body.Close()
			}
		})
	}
	wg.Wait()
	return float64(count.Load()) / time.Since(start).Seconds()
}
