package controlplane

import (
	"cmp"
	"context"
	"net"

	"github.com/ztmesh/ztmesh/controlplane/kubernetes"
	"github.com/ztmesh/ztmesh/identity"
)

// Kubernetes says how a server works with Kubernetes. All servers need the same clusters, because any may lead.
type Kubernetes struct {
	// Clusters are NAME=KUBECONFIG, or NAME=in-cluster for the one in which this server runs.
	Clusters []string
	// WebhookListen is where API servers have sidecars added to pods. Empty: there is no such port.
	WebhookListen string
	// WebhookHost is the host name or address that they call. Default: Config.Advertise.
	WebhookHost string
	// SidecarImage is the image of the agent. SidecarResources are `resources` of its container, as JSON.
	SidecarImage, SidecarResources string
}

// check reports what is wrong.
func (k Kubernetes) check(advertise string, wrong func(setting, format string, args ...any)) {
	seen := map[string]bool{}
	for _, text := range k.Clusters {
		source, err := kubernetes.ParseSource(text)
		if err != nil {
			wrong("kubernetes", "%w", err)
		} else if seen[source.Name] {
			wrong("kubernetes", "the cluster %s appears twice", source.Name)
		}
		seen[source.Name] = true
	}
	if _, err := kubernetes.ParseResources(k.SidecarResources); err != nil {
		wrong("sidecar-resources", "%w", err)
	}
	if k.WebhookListen != "" && k.SidecarImage == "" {
		wrong("sidecar-image", "is missing: the webhook needs the image ztmesh-agent")
	}
	if host := cmp.Or(k.WebhookHost, advertise); k.WebhookListen != "" && !isHost(host) {
		wrong("webhook-host", "%q is not the host name or address that API servers call", host)
	}
}

// serveWebhooks serves the port for API servers until ctx ends.
func (s *Server) serveWebhooks(ctx context.Context, l net.Listener, clusters *kubernetes.Clusters) error {
	certificate := &meshCertificate{server: s, issue: func() (*identity.KeyPair, error) {
		return s.self.Authority.MakeWebhook(cmp.Or(s.cfg.Kubernetes.WebhookHost, s.cfg.Advertise), publicLife)
	}}
	return s.servePublic(ctx, l, certificate.get, clusters.Webhooks())
}
