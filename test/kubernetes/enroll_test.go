//go:build kubernetes

package kubernetes_test

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/structpb"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// must returns v, or panics if err is not nil. It may be called from any goroutine.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func (o outside) inShop(resource string) dynamic.ResourceInterface {
	return clusterAdmin().Resource(corev1.SchemeGroupVersion.WithResource(resource)).Namespace("shop")
}

func (o outside) create(resource, text string, subresource ...string) map[string]any {
	var object unstructured.Unstructured
	must(0, object.UnmarshalJSON([]byte(text)))
	return must(o.inShop(resource).Create(context.Background(), &object, metav1.CreateOptions{}, subresource...)).Object
}

func (o outside) setStatus(pod, address, ready string) {
	must(o.inShop("pods").Patch(context.Background(), pod, types.MergePatchType,
		fmt.Appendf(nil, `{"status": {"podIP": %q, "conditions": [{"type": "Ready", "status": %q}]}}`, address, ready), metav1.PatchOptions{}, "status"))
}

// newPod creates a ready pod that is not scheduled on any node, and returns its service account token. The
// part of name before the first hyphen selects the service account.
func (o outside) newPod(name, address string) (token string) {
	account, _, _ := strings.Cut(name, "-")
	o.create("pods", fmt.Sprintf(`{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": %q, "labels": {"app": %q}},
		"spec": {"serviceAccountName": %[2]q, "automountServiceAccountToken": false, "schedulerName": "none", "containers": [{"name": "a", "image": "a"}]}}`, name, account))
	o.setStatus(name, address, "True")
	token, _, _ = unstructured.NestedString(o.create("serviceaccounts", fmt.Sprintf(`{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "metadata": {"name": %q},
		"spec": {"audiences": ["ztmesh/shop.example"], "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": %q}}}`, account, name), "token"), "status", "token")
	return token
}

// enrolled is a pod's enrolled instance.
type enrolled struct {
	*ztv1.EnrolResponse
	dial func() *grpc.ClientConn
}

// enroller returns a function that enrolls a pod the way its agent would.
func (o outside) enroller() func(workload, cluster, token, address string) (enrolled, error) {
	node := ztv1.NewNodeServiceClient(o.Servers[0].Dial("127.0.0.1", nil))
	key, csr := o.NewCSR()
	return func(workload, cluster, token, address string) (enrolled, error) {
		resp, err := node.Enrol(context.Background(), &ztv1.EnrolRequest{
			Workload: workload, Instance: mesh.NewID(), Address: address, NodeCsr: csr, SvidCsr: csr,
			Evidence: &ztv1.Evidence{Proof: &ztv1.Evidence_Kubernetes{Kubernetes: &ztv1.PodToken{Cluster: cluster, Token: token}}},
		})
		return enrolled{resp, func() *grpc.ClientConn {
			return o.Servers[0].Dial("127.0.0.1", o.NewKeyPair(key, resp.Certificates.NodeChain))
		}}, err
	}
}

// watch connects to the server as a pod's proxy. It returns a function that waits until the Envoy cluster has
// a given number of endpoints.
func (e enrolled) watch(t *testing.T, cluster string) (await func(endpoints int)) {
	ctx, cancel := context.WithTimeout(t.Context(), 5*patience)
	t.Cleanup(cancel)
	stream := must(discoveryv3.NewAggregatedDiscoveryServiceClient(e.dial()).DeltaAggregatedResources(ctx))
	stream.Send(&discoveryv3.DeltaDiscoveryRequest{
		Node:    &corev3.Node{Id: e.Instance, Metadata: must(structpb.NewStruct(map[string]any{"ztmesh": map[string]any{"pod": true}}))},
		TypeUrl: xds.EndpointType, ResourceNamesSubscribe: []string{cluster},
	})
	return func(want int) {
		for got := -1; got != want; {
			resp, err := stream.Recv()
			if err != nil {
				t.Fatalf("%s has %d endpoints, want %d: %v", cluster, got, want, err)
			}
			stream.Send(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: resp.TypeUrl, ResponseNonce: resp.Nonce})
			for _, r := range resp.Resources {
				got = 0
				for _, zone := range must(r.Resource.UnmarshalNew()).(*endpointv3.ClusterLoadAssignment).Endpoints {
					got += len(zone.LbEndpoints)
				}
			}
		}
	}
}

func (o outside) attestation(t *testing.T) {
	const address = "192.0.2.1"
	enroll, token, deleted := o.enroller(), o.newPod("web-1", address), o.newPod("web-2", "192.0.2.2")
	o.Submit(document("Workload", "other/far", "{attest: {kubernetes: {cluster: west}}}"))
	first := must(enroll("shop/web", "east", deleted, "192.0.2.2")) // so that the API server caches the token
	run(t, "kubectl -n shop delete pod web-2")
	o.newPod("web-2", "192.0.2.2")
	for _, c := range []struct {
		name, workload, cluster, token, address string
		want                                    codes.Code
	}{
		{"deleted pod whose name is back", "shop/web", "east", deleted, "192.0.2.2", codes.PermissionDenied},
		{"another workload", "shop/orders", "east", token, address, codes.PermissionDenied},
		{"another cluster", "shop/web", "west", token, address, codes.PermissionDenied},
		{"another address", "shop/web", "east", token, "192.0.2.2", codes.PermissionDenied},
		{"no address", "shop/web", "east", token, "", codes.PermissionDenied},
		{"reserved address", "shop/web", "east", o.newPod("web-3", "127.0.0.2"), "127.0.0.2", codes.PermissionDenied},
		{"another audience", "shop/web", "east", run(t, "kubectl -n shop create token web --bound-object-kind Pod --bound-object-name web-1"), address, codes.PermissionDenied},
		{"no pod", "shop/web", "east", run(t, "kubectl -n shop create token web --audience ztmesh/shop.example"), address, codes.PermissionDenied},
		{"changed token", "shop/web", "east", token[:len(token)-8], address, codes.PermissionDenied},
		{"no address yet", "shop/web", "east", o.newPod("web-4", ""), address, codes.Unavailable},
		{"silent cluster", "other/far", "west", token, address, codes.Unavailable},
	} {
		if _, err := enroll(c.workload, c.cluster, c.token, c.address); status.Code(err) != c.want {
			t.Errorf("%s: got %v, want %v", c.name, err, c.want)
		}
	}
	mesh.Until(t, "the instance goes with its pod", func() bool { return o.Proxy(first.Instance) == nil })

	lost, again := must(enroll("shop/web", "east", token, address)), must(enroll("shop/web", "east", token, address))
	if o.Proxy(lost.Instance) != nil || again.Address != address {
		t.Errorf("a pod that has lost its keys should be one instance at %s: %v", address, o.Status())
	}
	again.watch(t, xds.ClusterName("shop/orders", "http"))(0)
	mesh.Until(t, "it is connected", func() bool { return o.Proxy(again.Instance).Connected })
	if _, err := enroll("shop/web", "east", token, address); status.Code(err) != codes.PermissionDenied {
		t.Errorf("the token of a connected pod: got %v, want a refusal", err)
	}
	if _, err := ztv1.NewNodeServiceClient(again.dial()).Place(t.Context(), &ztv1.PlaceRequest{Weight: 1000}); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("a pod that states its weight: got %v, want a refusal", err)
	}
}

// onlyKeys registers the same cluster under a second name, for which the server has only the token signing
// keys and no API access.
func (o outside) onlyKeys(t *testing.T) {
	o.Submit(meshWith("{name: east, owns: [shop]}, {name: factory, provider: factory, podsBelongTo: {shop: other}}") +
		document("IdentityProvider", "mesh/factory", `{issuer: "https://kubernetes.default.svc", audiences: [ztmesh/shop.example], jwks: {inline: `+
			strconv.Quote(run(t, "kubectl get --raw /openid/v1/jwks"))+"}}") +
		document("Workload", "other/web", "{attest: {kubernetes: {cluster: factory, namespace: shop}}, addressCIDRs: [192.0.2.0/24]}"))
	token := o.newPod("web-5", "192.0.2.5")
	in := must(o.enroller()("other/web", "factory", token, "192.0.2.5"))
	if life := time.Until(in.Certificates.SvidNotAfter.AsTime()); life > 10*time.Minute {
		t.Errorf("its certificate lives for %v", life)
	}
	node := ztv1.NewNodeServiceClient(in.dial())
	_, csr := o.NewCSR()
	for token, want := range map[string]codes.Code{token: codes.OK, "": codes.PermissionDenied, o.newPod("web-6", "192.0.2.6"): codes.PermissionDenied} {
		if _, err := node.Renew(t.Context(), &ztv1.RenewRequest{SvidCsr: csr, Pod: &ztv1.PodToken{Cluster: "factory", Token: token}}); status.Code(err) != want {
			t.Errorf("renewal: got %v, want %v", err, want)
		}
	}
	if _, err := node.IssueJWT(t.Context(), &ztv1.IssueJWTRequest{Audiences: []string{"a"}}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("JWT-SVID: got %v, want a refusal", err)
	}
	expect(t, "ztctl status", "factory: not connected, 1 pod\n.*cannot detect pod deletions")
}

// manyEndpoints watches the endpoints of a Service with many pods, as a caller's proxy would. No traffic is
// sent to the pods' addresses. ZT_PODS sets the number of pods, which must be at least 16.
func (o outside) manyEndpoints(t *testing.T) {
	pods := int(trial.Number(t, "ZT_PODS", 1600))
	batch := min(1000, pods*5/8) // the number of pods that change at once
	enrollOnce := o.enroller()
	// Retry like an agent, because the server's requests to the API server can time out on a busy machine.
	enroll := func(workload, name, address string) enrolled {
		token := o.newPod(name, address)
		var in enrolled
		err := poll.For(patience, name+" enrolls", func() (err error) {
			if in, err = enrollOnce(workload, "east", token, address); err != nil && !mesh.Retryable(err) {
				return poll.Abort(err)
			}
			return err
		})
		return must(in, err)
	}
	each := func(from, to int, do func(name, address string)) {
		var all errgroup.Group
		all.SetLimit(16)
		for i := from; i < to; i++ {
			all.Go(func() error {
				do(fmt.Sprint("orders-", i), fmt.Sprintf("198.18.%d.%d", i/250, i%250+1))
				return nil
			})
		}
		all.Wait()
	}
	began := time.Now()
	each(0, pods, func(name, address string) { enroll("shop/orders", name, address) })
	t.Logf("%d pods were created and enrolled in %v", pods, time.Since(began).Round(time.Second))
	// Kubernetes lists unscheduled pods as endpoints only if the Service ignores readiness.
	o.create("services", `{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "front", "labels": {"service.kubernetes.io/service-proxy-name": "none"}},
		"spec": {"selector": {"app": "orders"}, "publishNotReadyAddresses": true, "ports": [{"port": 80, "targetPort": 8080}]}}`)
	await := enroll("shop/web", "web-7", "192.0.2.7").watch(t, "kubernetes/east/shop/front/80")
	await(pods)

	each(0, batch, func(name, address string) { o.setStatus(name, address, "False") })
	began = time.Now()
	await(pods - batch)
	figure(t, fmt.Sprintf("last-of-%d-unready-pods", batch), time.Since(began).Seconds(), "s", 2) // the goal is the advance notice that a terminating pod gives
	each(batch/2, batch/2+batch, func(name, _ string) { must(0, o.inShop("pods").Delete(t.Context(), name, metav1.DeleteOptions{})) })
	each(0, batch/2, func(name, address string) { o.setStatus(name, address, "True") })
	eventually(t, "ztctl status | grep -c east/shop/orders-", fmt.Sprint("^", pods-batch, "$"))
	each(0, 1, func(name, address string) { o.setStatus(name, address, "False") })
	await(pods - batch - 1)

	run(t, `kubectl -n shop patch ztworkloads/orders --type merge -p '{"spec": {"attest": {"kubernetes": {"serviceAccount": "new"}}}}'`)
	eventually(t, "ztctl status | grep -A3 'Kubernetes east'", "(?s)connected, 2 pods\n.*kubectl create serviceaccount -n shop new")
}
