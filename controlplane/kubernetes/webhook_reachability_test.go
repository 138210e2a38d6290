package kubernetes

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
)

// probedServer is an API server that responds to each dry run with an error message, or with success if the message is empty.
type probedServer struct {
	dynamic.NamespaceableResourceInterface
	message atomic.Value
}

func (s *probedServer) Resource(schema.GroupVersionResource) dynamic.NamespaceableResourceInterface {
	return s
}

func (s *probedServer) Namespace(string) dynamic.ResourceInterface { return s }

func (s *probedServer) Create(_ context.Context, o *unstructured.Unstructured, options metav1.CreateOptions, _ ...string) (*unstructured.Unstructured, error) {
	if len(options.DryRun) == 0 {
		panic("the probe would store an Event")
	}
	if message := s.message.Load().(string); message != "" {
		return nil, errors.New(message)
	}
	return o, nil
}

func TestReachability(t *testing.T) {
	const failed = `Internal error occurred: failed calling webhook "probe.ztmesh.dev": failed to call webhook: Post "https://ztd.ztmesh.svc:7443/validate/main?timeout=5s": `
	synctest.Test(t, func(t *testing.T) {
		server, r := &probedServer{}, &reachability{}
		server.message.Store(failed + "connection refused")
		go r.run(t.Context(), server)
		for _, step := range []struct {
			name, message string
			lasts         time.Duration
			want          string
		}{
			{"the servers are starting", failed + `no endpoints available for service "ztd"`, 15 * time.Second, ""},
			{"the servers are ready", "", time.Minute, ""},
			{"a firewall", failed + "context deadline exceeded", time.Minute, `5s": context deadline exceeded; allow connections`},
			{"the kubelet's port", failed + "tls: failed to verify certificate: x509: certificate signed by unknown authority", 5 * time.Second, "on EKS Fargate"},
			{"a repair", "", 5 * time.Second, ""},
			{"an older server", `admission webhook "probe.ztmesh.dev" denied the request`, time.Hour, ""},
			{"an older chart", "events is forbidden", time.Hour, ""},
			{"another product's webhook", strings.Replace(failed, "ztmesh.dev", "example", 1) + "EOF", time.Hour, ""},
		} {
			server.message.Store(step.message)
			time.Sleep(step.lasts)
			synctest.Wait()
			if got := strings.Join(r.problems(), "\n"); !strings.Contains(got, step.want) || step.want == "" && got != "" {
				t.Errorf("%s: got %q, want %q", step.name, got, step.want)
			}
		}
	})
}
