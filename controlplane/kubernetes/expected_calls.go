package kubernetes

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	surveyTimeout  = 20 * time.Second
	surveyPageSize = "100" // a CustomResourceDefinition can be as large as 1 MB
)

// ExpectedCalls returns the calls to a mesh namespace, or to all namespaces, that Kubernetes objects announce. The result
// describes only the namespaces that the last parameter accepts.
//
// The objects are read on demand, because they are rarely needed and the watches omit most of them.
func (all *Clusters) ExpectedCalls(ctx context.Context, v *view.View, namespace string, sees func(...string) bool) *ztv1.ListExpectedCallsResponse {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	out := &ztv1.ListExpectedCallsResponse{MeshedSince: map[string]*timestamppb.Timestamp{}, RequestFailed: new(false)}
	surveys, called := map[string]*survey{}, map[string]bool{}
	for d := range v.OfKind(spec.KindWorkload) {
		ns := d.Ref().Namespace
		if !sees(ns) {
			continue
		}
		called[ns] = cmp.Or(namespace, ns) == ns
		account, ok := v.ServiceAccount(d.Ref())
		if !ok {
			continue
		}
		s := surveys[account.Cluster]
		if s == nil {
			s = &survey{cluster: account.Cluster, view: v, sees: sees, called: called, workloads: map[spec.ServiceAccount]spec.Ref{}, out: out}
			surveys[account.Cluster] = s
		}
		s.workloads[account] = d.Ref()
		if called[ns] && !slices.Contains(s.namespaces, account.Namespace) {
			s.namespaces = append(s.namespaces, account.Namespace)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(surveys)) {
		if s, c := surveys[name], all.byName[name]; c != nil {
			s.api = c.documents.discovery
			s.addCronJobs(ctx)
			s.addPorts(ctx)
		} else if s.namespaces != nil {
			out.Unread = append(out.Unread, "this server has no access to the API of cluster "+name)
		}
	}
	slices.SortStableFunc(out.CronJobs, func(a, b *ztv1.CronJob) int { return strings.Compare(a.Name, b.Name) })
	out.Webhooks, out.Scrapes = distinctCalls(out.Webhooks), distinctCalls(out.Scrapes)
	return out
}

func distinctCalls(calls []*ztv1.ExpectedCall) []*ztv1.ExpectedCall {
	compare := func(a, b *ztv1.ExpectedCall) int {
		return slices.Compare([]string{a.Workload, a.Port, a.Source, a.Path}, []string{b.Workload, b.Port, b.Source, b.Path})
	}
	slices.SortFunc(calls, compare)
	return slices.CompactFunc(calls, func(a, b *ztv1.ExpectedCall) bool { return compare(a, b) == 0 })
}

// A survey reads the expected calls from one cluster.
type survey struct {
	cluster    string
	api        rest.Interface
	view       *view.View
	sees       func(...string) bool
	called     map[string]bool // the mesh namespaces whose callers are wanted
	namespaces []string        // the Kubernetes namespaces that hold their pods
	workloads  map[spec.ServiceAccount]spec.Ref

	out         *ztv1.ListExpectedCallsResponse
	unreachable bool // set after the first request without a response
}

// meshNamespace returns the mesh namespace that owns the pods of a Kubernetes namespace.
func (s *survey) meshNamespace(namespace string) string {
	return spec.PodsBelongTo(s.view.Mesh(), s.cluster, namespace)
}

func (s *survey) workloadOf(p *surveyedPod) (spec.Ref, bool) {
	ref, ok := s.workloads[spec.ServiceAccount{Cluster: s.cluster, Namespace: p.Namespace, Name: p.account()}]
	return ref, ok
}

// read decodes the response to a request, and reports whether it succeeded. It adds a failure to the result, unless the
// cluster simply does not have the resource.
func (s *survey) read(ctx context.Context, req *rest.Request, resource string, into any) bool {
	if s.unreachable {
		return false
	}
	raw, err := req.SetHeader("Accept", "application/json").DoRaw(ctx)
	if err == nil {
		err = json.Unmarshal(raw, into)
	} else {
		s.unreachable = apierrors.ReasonForError(err) == metav1.StatusReasonUnknown
	}
	if err == nil || apierrors.IsNotFound(err) {
		return err == nil
	}
	problem := fmt.Sprintf("the server cannot read %s in cluster %s: %v", resource, s.cluster, err)
	if apierrors.IsForbidden(err) {
		problem = fmt.Sprintf("the server may not read %s in cluster %s; upgrade the Helm chart to update the ClusterRole ztd", resource, s.cluster)
	} else {
		s.out.RequestFailed = new(true)
	}
	if !slices.Contains(s.out.Unread, problem) {
		s.out.Unread = append(s.out.Unread, problem)
	}
	return false
}

// listAll returns the objects of a resource below an API path that have all of the given labels.
func listAll[T any](ctx context.Context, s *survey, path, resource string, labels ...string) (items []*T) {
	for next := ""; ; {
		var page struct {
			Metadata metav1.ListMeta
			Items    []*T
		}
		req := s.api.Get().AbsPath(path, resource).Param("limit", surveyPageSize).Param("continue", next).Param("labelSelector", strings.Join(labels, ","))
		if !s.read(ctx, req, resource, &page) {
			return items
		}
		if items, next = append(items, page.Items...), page.Metadata.Continue; next == "" {
			return items
		}
	}
}

// surveyedMeta holds the metadata that a survey needs.
type surveyedMeta struct {
	Namespace, Name     string
	Labels, Annotations map[string]string
	CreationTimestamp   time.Time
	OwnerReferences     []struct{ Kind, Name string }
}

func (m surveyedMeta) key() string { return m.Namespace + "/" + m.Name }

// owner returns the key of the object's owner of a kind, or "" if there is none.
func (m surveyedMeta) owner(kind string) string {
	for _, o := range m.OwnerReferences {
		if o.Kind == kind {
			return m.Namespace + "/" + o.Name
		}
	}
	return ""
}

// surveyedPod is a pod or a pod template.
type surveyedPod struct {
	surveyedMeta `json:"metadata"`
	Spec         struct {
		ServiceAccountName         string
		HostNetwork                bool
		InitContainers, Containers []surveyedContainer
	}
	Status struct {
		ContainerStatuses []struct {
			State struct {
				Terminated *struct {
					ExitCode   int
					FinishedAt time.Time
				}
			}
		}
	}
}

type surveyedContainer struct {
	container
	Command, Args []string
	Env           []struct{ Value string }
}

func (p *surveyedPod) account() string { return cmp.Or(p.Spec.ServiceAccountName, "default") }

func (p *surveyedPod) containers() []surveyedContainer {
	return slices.Concat(p.Spec.Containers, p.Spec.InitContainers)
}

func (p *surveyedPod) hasSidecar() bool {
	return slices.ContainsFunc(p.Spec.InitContainers, func(c surveyedContainer) bool { return c.Name == inject.SidecarName })
}
