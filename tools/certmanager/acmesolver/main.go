// Command acmesolver runs cert-manager's HTTP-01 solver, with the flags that cert-manager gives its pods.
package main

import (
	"context"
	"flag"
	"log"

	"github.com/cert-manager/cert-manager/pkg/issuer/acme/http/solver"
	"k8s.io/klog/v2"
)

func main() {
	var s solver.HTTP01Solver
	flag.IntVar(&s.ListenPort, "listen-port", 8089, "the port to listen on")
	flag.StringVar(&s.Domain, "domain", "", "the name to validate")
	flag.StringVar(&s.Token, "token", "", "the last segment of the challenge's path")
	flag.StringVar(&s.Key, "key", "", "the response")
	flag.Parse()
	log.Fatal(s.Listen(context.Background(), klog.Background()))
}
