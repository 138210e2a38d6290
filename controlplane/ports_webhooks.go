package controlplane

import (
	"cmp"
	"context"
	"net"

	"github.com/ztmesh/ztmesh/controlplane/kubernetes"
	"github.com/ztmesh/ztmesh/identity"
)

// Kubernetes configures a server's Kubernetes integration. All servers must list the same clusters, because
// any server can become the leader.
type Kubernetes struct {
	// Clusters lists the Kubernetes clusters as NAME=KUBECONFIG. Use NAME=in-cluster for the cluster in which
	// this server runs.
	Clusters []string
	// Owns lists the namespaces that the clusters own, as CLUSTER=NAMESPACE. NAMESPACE can be a pattern. The leader
	// copies the list to the Mesh until an admin applies a Mesh with another list.
	Owns []string
	// WebhookListen is the listen address of the sidecar injection webhook. If it is empty, the port is
	// disabled.
	WebhookListen string
	// WebhookHost is the host name or IP address at which Kubernetes API servers call the webhook. The
	// default is Config.Advertise.
	WebhookHost string
	// SidecarImage is the agent's container image. SidecarResources is the `resources` field of the agent's
	// container, as JSON.
	SidecarImage, SidecarResources string
	// SidecarPullSecrets names the image pull secrets for SidecarImage. Each pod uses those of its own namespace.
	SidecarPullSecrets []string
	// GatewayAPI names the clusters whose Gateway API objects are translated.
	GatewayAPI []string
}

// check validates the Kubernetes settings and reports each invalid setting to the callback.
func (k Kubernetes) check(advertise string, wrong func(setting, format string, args ...any)) {
	seen := map[string]bool{}
	for _, text := range k.Clusters {
		source, err := kubernetes.ParseSource(text)
		if err != nil {
			wrong("kubernetes", "%w", err)
		} else if seen[source.Name] {
			wrong("kubernetes", "cluster %s is listed more than once", source.Name)
		}
		seen[source.Name] = true
	}
	for _, text := range k.Owns {
		if cluster, _, err := kubernetes.ParseOwns(text); err != nil {
			wrong("kubernetes-owns", "%w", err)
		} else if !seen[cluster] {
			wrong("kubernetes-owns", "cluster %q is not configured; use a name from the kubernetes setting", cluster)
		}
	}
	for _, cluster := range k.GatewayAPI {
		if !seen[cluster] {
			wrong("kubernetes-gateway-api", "cluster %q is not configured; use a name from the kubernetes setting", cluster)
		}
	}
	if _, err := kubernetes.ParseResources(k.SidecarResources); err != nil {
		wrong("sidecar-resources", "%w", err)
	}
	for _, name := range k.SidecarPullSecrets {
		if err := kubernetes.CheckSecretName(name); err != nil {
			wrong("sidecar-pull-secret", "%w", err)
		}
	}
	if k.WebhookListen != "" && k.SidecarImage == "" {
		wrong("sidecar-image", "is missing; the webhook needs the name of the ztmesh-agent image")
	}
	if host := cmp.Or(k.WebhookHost, advertise); k.WebhookListen != "" && !isHost(host) {
		wrong("webhook-host", "%q is not valid; set the host name or IP address at which Kubernetes API servers call the webhook", host)
	}
}

// serveWebhooks serves the Kubernetes webhooks until ctx is canceled.
func (s *Server) serveWebhooks(ctx context.Context, l net.Listener, clusters *kubernetes.Clusters) error {
	certificate := &meshCertificate{server: s, issue: func() (*identity.KeyPair, error) {
		return s.self.Authority.MakeWebhook(cmp.Or(s.cfg.Kubernetes.WebhookHost, s.cfg.Advertise), publicLife)
	}}
	return s.servePublic(ctx, l, certificate.get, clusters.Webhooks())
}
