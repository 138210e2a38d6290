package kubernetes

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/client-go/dynamic"

	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// A firewall between the API server and the webhooks goes unnoticed until the first pod is rejected. Each server
// therefore sends the dry run of an Event that only the chart's probe webhook matches. That webhook has the same address
// and CA bundle as the others. Counting the calls that arrive would not work, because an idle cluster makes no calls,
// the API server may call only one of the servers, and a restart resets the count.
const (
	probeWebhook = "probe.ztmesh.dev"
	probeLabel   = "ztmesh.dev/webhook-probe"
	probeKind    = "Event"

	probeInterval = 30 * time.Second
	probeRetry    = 3 * time.Second
	probeTimeout  = 20 * time.Second
	// probeGrace is how long the probes must keep failing. Calls fail briefly while the servers start, because the
	// Service has no ready pod and the leader has not published the CA bundle yet.
	probeGrace = 20 * time.Second
)

// reachability tracks whether the API server can call the webhooks.
type reachability struct {
	failure atomic.Pointer[string] // the API server's error, once the probes have failed for probeGrace
}

// run probes the webhooks until ctx is done.
func (r *reachability) run(ctx context.Context, client dynamic.Interface) {
	var since time.Time
	for {
		pause := probeRetry
		if failure := probeWebhooks(ctx, client); failure == "" {
			since, pause = time.Time{}, probeInterval
			r.failure.Store(nil)
		} else if since.IsZero() {
			since = time.Now()
		} else if time.Since(since) >= probeGrace {
			r.failure.Store(&failure)
		}
		if wait.Sleep(ctx, pause) != nil {
			return
		}
	}
}

// probeWebhooks returns the reason why the API server failed to call the probe webhook, or "". Other errors are no
// evidence of a problem. For example, an older server rejects the Event, and an older chart does not permit it.
func probeWebhooks(ctx context.Context, client dynamic.Interface) string {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	event := &unstructured.Unstructured{Object: map[string]any{"apiVersion": "v1", "kind": probeKind}}
	event.SetGenerateName("ztmesh-webhook-probe-")
	event.SetLabels(map[string]string{probeLabel: "true"})
	events := client.Resource(corev1.SchemeGroupVersion.WithResource("events")).Namespace(metav1.NamespaceDefault)
	if _, err := events.Create(ctx, event, metav1.CreateOptions{DryRun: []string{metav1.DryRunAll}}); err != nil {
		_, reason, _ := strings.Cut(err.Error(), fmt.Sprintf("failed calling webhook %q: ", probeWebhook))
		return strings.TrimPrefix(reason, "failed to call webhook: ")
	}
	return ""
}

// problems returns a message if the API server cannot call the webhooks.
func (r *reachability) problems() []string {
	failure := r.failure.Load()
	if failure == nil {
		return nil
	}
	fix := "allow connections from the API server to the webhook's port (the Helm value webhook.port, or --webhook-listen) " +
		"in the firewall and in networkPolicy.webhookFrom"
	if strings.Contains(*failure, "x509:") {
		fix = "check --webhook-host and the Helm value webhook.caBundle; on EKS Fargate, the kubelet responds on port 10250, so set another webhook.port"
	}
	return []string{fmt.Sprintf("the API server cannot call the webhook, so new pods that need a sidecar are rejected: %s; %s (see "+manual.URL("docs/operations/helm.md#install-on-managed-kubernetes")+")", *failure, fix)}
}

// webhookProblems returns a message if the API server does not call the injection webhook.
func (c *cluster) webhookProblems() []string {
	for _, kind := range c.webhooks {
		if kind.resource.Resource == "mutatingwebhookconfigurations" && c.installation.synced() && kind.get("", webhookName) == nil {
			return []string{fmt.Sprintf("the API server never calls the webhook, so new pods start without a sidecar; "+
				"install or upgrade the Helm chart to create the MutatingWebhookConfiguration %s", webhookName)}
		}
	}
	return c.reachability.problems()
}
