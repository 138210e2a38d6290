// Command controller runs the controllers of cert-manager that issue ACME certificates for Gateways. cert-manager's Go
// module has no commands. The settings are its defaults with the Gateway API enabled.
package main

import (
	"context"
	"flag"
	"log"
	"os"
	"time"

	"github.com/cert-manager/cert-manager/pkg/controller"
	_ "github.com/cert-manager/cert-manager/pkg/controller/acmechallenges"
	_ "github.com/cert-manager/cert-manager/pkg/controller/acmeorders"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificate-shim/gateways"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/acme"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/clusterissuers"
	_ "github.com/cert-manager/cert-manager/pkg/controller/issuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/acme"
	"k8s.io/apimachinery/pkg/api/resource"
)

func main() {
	image := flag.String("solver-image", "", "the image of the command acmesolver")
	nameserver := flag.String("nameserver", "", "the address and port of the DNS server for the self check")
	flag.Parse()

	ctx := context.Background()
	factory, err := controller.NewContextFactory(ctx, controller.ContextOptions{
		Kubeconfig:                               os.Getenv("KUBECONFIG"),
		EnableGatewayAPI:                         true,
		ClusterResourceNamespace:                 "kube-system",
		HTTP01SolverImage:                        *image,
		HTTP01SolverNameservers:                  []string{*nameserver},
		HTTP01SolverResourceRequestCPU:           resource.MustParse("10m"),
		HTTP01SolverResourceRequestMemory:        resource.MustParse("64Mi"),
		HTTP01SolverResourceLimitsCPU:            resource.MustParse("100m"),
		HTTP01SolverResourceLimitsMemory:         resource.MustParse("64Mi"),
		ACMEHTTP01SolverRunAsNonRoot:             true,
		DNS01CheckRetryPeriod:                    10 * time.Second,
		DefaultIssuerKind:                        "Issuer",
		DefaultIssuerGroup:                       "cert-manager.io",
		CertificateRequestMinimumBackoffDuration: time.Hour,
		CertificateRequestMaximumBackoffDuration: 32 * time.Hour,
		MaxConcurrentChallenges:                  60,
	})
	if err != nil {
		log.Fatal(err)
	}
	ended := make(chan error)
	for name, construct := range controller.Known() {
		c, err := construct(factory)
		if err != nil {
			log.Fatalf("%s: %v", name, err)
		}
		go func() { ended <- c.Run(5, ctx) }()
	}
	shared, err := factory.Build()
	if err != nil {
		log.Fatal(err)
	}
	shared.SharedInformerFactory.Start(ctx.Done())
	shared.KubeSharedInformerFactory.Start(ctx.Done())
	shared.HTTP01ResourceMetadataInformersFactory.Start(ctx.Done())
	shared.GWShared.Start(ctx.Done())
	log.Fatal("a controller has stopped: ", <-ended)
}
