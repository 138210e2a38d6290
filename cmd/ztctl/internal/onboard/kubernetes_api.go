package onboard

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// A Request selects Kubernetes objects.
type Request struct {
	APIVersion, Resource string
	Namespace            string // empty for all namespaces, and for resources without a namespace
	Name                 string // empty for a list
}

// A Cluster returns the objects that a Request selects, in JSON.
type Cluster func(context.Context, Request) ([]byte, error)

// A Cluster wraps these errors, so that callers can do without optional objects.
var (
	ErrNotFound  = errors.New("not found")
	ErrForbidden = errors.New("forbidden")
)

// Kubectl returns a Cluster that runs the given program with the given global flags. Running kubectl supports every
// kubeconfig and credential plugin that works for the user's next command.
func Kubectl(program string, flags ...string) Cluster {
	return func(ctx context.Context, r Request) ([]byte, error) {
		resource := r.Resource
		if group, _, ok := strings.Cut(r.APIVersion, "/"); ok {
			resource += "." + group
		}
		scope := "--all-namespaces"
		if r.Name != "" {
			scope = r.Name
		} else if r.Namespace != "" {
			scope = "--namespace=" + r.Namespace
		}
		cmd := exec.CommandContext(ctx, program, append([]string{"get", resource, scope, "--output=json"}, flags...)...)
		var stderr bytes.Buffer
		cmd.Stderr = &stderr
		out, err := cmd.Output()
		if err == nil || ctx.Err() != nil {
			return out, ctx.Err()
		}
		lines := strings.Split(strings.TrimSpace(stderr.String()), "\n")
		switch last := cmp.Or(lines[len(lines)-1], err.Error()); {
		case strings.Contains(last, "(NotFound)") || strings.Contains(last, "doesn't have a resource type"):
			return nil, ErrNotFound
		case strings.Contains(last, "(Forbidden)"):
			return nil, ErrForbidden
		default:
			return nil, fmt.Errorf("kubectl: %s", last)
		}
	}
}

// AccountDir is the directory in which a pod finds the credentials of its service account.
const AccountDir = "/var/run/secrets/kubernetes.io/serviceaccount"

// InPod returns a Cluster that calls the API server at the given address with the service account in dir. The servers'
// image has no kubectl.
func InPod(host, port, dir string) (Cluster, error) {
	token, err := os.ReadFile(filepath.Join(dir, "token"))
	if err != nil {
		return nil, err
	}
	ca, err := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}}
	return func(ctx context.Context, r Request) ([]byte, error) {
		at := "/api/" + r.APIVersion
		if strings.Contains(r.APIVersion, "/") {
			at = "/apis/" + r.APIVersion
		}
		if r.Namespace != "" {
			at += "/namespaces/" + r.Namespace
		}
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+net.JoinHostPort(host, port)+path.Join(at, r.Resource, r.Name), nil)
		if err != nil {
			return nil, err
		}
		req.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
		resp, err := client.Do(req)
		if err != nil {
			return nil, err
		}
		defer resp.Body.Close()
		switch resp.StatusCode {
		case http.StatusOK:
			return io.ReadAll(resp.Body)
		case http.StatusNotFound:
			return nil, ErrNotFound
		case http.StatusForbidden:
			return nil, ErrForbidden
		}
		return nil, fmt.Errorf("the Kubernetes API responded with %s", resp.Status)
	}, nil
}

// fetch is one request of ReadCluster and its outcome.
type fetch struct {
	Request
	need need
	body []byte
	err  error
}

// need states what happens if the user may not read a resource.
type need int

const (
	optional     need = iota // nothing
	forCallbacks             // a note
	useful                   // a warning
	required                 // an error
)

// ownResources lists the custom resources that onboarding must know in each onboarded namespace.
var ownResources = []string{"workloads", "grants", "exceptions", "services", "edgegateways"}

// ReadCluster reads the objects of the given namespaces.
func ReadCluster(ctx context.Context, cluster Cluster, namespaces []string) (*Objects, error) {
	var all []*fetch
	want := func(need need, namespace, apiVersion string, resources ...string) {
		for _, r := range resources {
			all = append(all, &fetch{Request: Request{APIVersion: apiVersion, Resource: r, Namespace: namespace}, need: need})
		}
	}
	for _, ns := range namespaces {
		all = append(all, &fetch{Request: Request{APIVersion: "v1", Resource: "namespaces", Name: ns}})
		want(required, ns, "v1", "pods", "services")
		want(useful, ns, "v1", "serviceaccounts")
		want(useful, ns, "apps/v1", "deployments", "statefulsets", "daemonsets")
		want(useful, ns, "batch/v1", "cronjobs", "jobs")
		want(optional, ns, "networking.k8s.io/v1", "ingresses", "networkpolicies")
		want(optional, ns, "v1", "configmaps")
		want(optional, ns, spec.APIVersion, "assertions", "edgeroutes", "serviceroutes")
		want(optional, ns, "policy.linkerd.io/v1beta3", "servers")
		want(optional, ns, "consul.hashicorp.com/v1alpha1", "servicedefaults")
		want(required, ns, spec.APIVersion, ownResources...)
	}
	all = append(all, &fetch{Request: Request{APIVersion: "admissionregistration.k8s.io/v1", Resource: "mutatingwebhookconfigurations", Name: webhookName}})
	want(forCallbacks, "", "admissionregistration.k8s.io/v1", "mutatingwebhookconfigurations", "validatingwebhookconfigurations")
	want(forCallbacks, "", "apiregistration.k8s.io/v1", "apiservices")
	want(forCallbacks, "", "apiextensions.k8s.io/v1", "customresourcedefinitions")
	want(optional, "", "v1", "nodes")
	want(optional, "", spec.APIVersion, "workloads", "grants", "exceptions", "segments")

	get := func(f *fetch) error {
		if f.body, f.err = cluster(ctx, f.Request); f.err == nil || errors.Is(f.err, ErrNotFound) || errors.Is(f.err, ErrForbidden) {
			return nil
		}
		return errorf(`check that "kubectl get pods" works, or pass manifests with -f`, "cannot read the Kubernetes cluster: %v", f.err)
	}
	// The first request runs alone, so that a credential plugin asks the user to log in only once.
	err := get(all[0])
	if err == nil {
		var group errgroup.Group
		group.SetLimit(4)
		for _, f := range all[1:] {
			group.Go(func() error { return get(f) })
		}
		err = group.Wait()
	}
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	return combine(all)
}

// ReadApplied adds the ztmesh objects that a cluster has in the namespaces of the manifests' pods, so that the output does
// not overwrite them.
func (o *Objects) ReadApplied(ctx context.Context, cluster Cluster, wanted []string) error {
	namespaces, err := o.selectNamespaces(wanted)
	if err != nil {
		return nil //nolint:nilerr // Kubernetes reports this error
	}
	live := &Objects{custom: map[string][]string{}}
	for _, ns := range namespaces {
		for _, resource := range ownResources {
			body, err := cluster(ctx, Request{APIVersion: spec.APIVersion, Resource: resource, Namespace: ns})
			if err == nil {
				err = live.readResponse(resource, body)
			}
			if err != nil {
				return fmt.Errorf("cannot list %s (%s) in namespace %s: %w", resource, spec.APIVersion, ns, err)
			}
		}
	}
	o.applied, o.checked = live.documents, true
	return nil
}

// combine parses the responses of a cluster.
func combine(all []*fetch) (*Objects, error) {
	o := &Objects{custom: map[string][]string{}, live: true}
	var unread, unreadCallbacks []string
	for _, f := range all {
		switch {
		case f.need == forCallbacks:
			if f.err != nil || o.readCallbacks(f.body) != nil {
				unreadCallbacks = append(unreadCallbacks, f.Resource)
			}
		case f.err == nil:
			if !json.Valid(f.body) {
				return nil, errorf(`check that "kubectl get pods -o json" prints JSON`, "the cluster's list of %s is not JSON", f.Resource)
			}
			// An invalid object that belongs to another team must not stop onboarding.
			o.lenient = f.need == optional
			if err := o.readResponse(f.Resource, f.body); err != nil {
				return nil, err
			}
		case errors.Is(f.err, ErrNotFound) && f.Resource == "namespaces":
			return nil, errorf(`check the name with "kubectl get namespaces", or pass the manifests with -f`, "the Kubernetes cluster has no namespace %s", f.Name)
		case errors.Is(f.err, ErrNotFound) && f.APIVersion == spec.APIVersion:
			o.notes.add(Warning, "install the Helm chart before you apply the documents with kubectl", "the Kubernetes cluster lacks ztmesh's custom resource definitions")
		case f.need == required:
			return nil, errorf("ask for the role view in the namespace, or pass the manifests with -f", "cannot list %s (%s) in namespace %s: %v", f.Resource, f.APIVersion, f.Namespace, f.err)
		case f.need == useful:
			unread = append(unread, f.Resource)
		}
	}
	if unreadCallbacks != nil {
		o.notes.add(Info, "if the pods serve a webhook or an aggregated API, declare its port as tcp and keep its Exception",
			"cannot list %s, so ports that the Kubernetes API server calls may go unreported", phrase.List(unreadCallbacks, maxListed))
	}
	if unread != nil {
		o.notes.add(Warning, "ask for the role view in the namespace", "cannot list %s, so workloads without a running pod may be missing", phrase.List(sortedSet(unread), maxListed))
	}
	return o, nil
}
