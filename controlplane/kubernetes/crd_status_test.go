package kubernetes

import (
	"context"
	"testing"
	"testing/synctest"

	"k8s.io/apimachinery/pkg/api/meta"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestReadyAndStalled checks the status fields that Helm and Flux read, in namespaces that a pattern selects.
func TestReadyAndStalled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newDocumentRig(t)
		synctest.Wait()
		r.mu.Lock()
		r.store([]*ztv1.File{{Content: []byte("{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, " +
			`spec: {trustDomain: shop.example, kubernetes: [{name: main, owns: ["team-*"]}]}}`)}})
		r.mu.Unlock()
		r.validate = func(_ context.Context, files []string) (problems []*ztv1.Problem, _ error) {
			for _, f := range files {
				if f == "Workload team-b/typo" {
					problems = append(problems, &ztv1.Problem{File: f, Code: "ZT1234"})
				}
			}
			return problems, nil
		}
		r.create(promptly, "Workload team-a/w", "Workload team-b/typo", "Workload team-b/w", "Workload shop/w")
		r.wantApplied("Workload team-a/w")
		for key, reason := range map[string]string{
			"Workload team-a/w": accepted, "Workload team-b/typo": "Refused", "Workload team-b/w": "NamespaceRefused", "Workload shop/w": "OtherOwner",
		} {
			r.wantReason(key, readyCondition, reason)
			in, _, namespace, name := r.locate(key)
			s := in.get(namespace, name).Status
			if ok := reason == accepted; s.ObservedGeneration != 1 || meta.IsStatusConditionTrue(s.Conditions, readyCondition) != ok || meta.IsStatusConditionTrue(s.Conditions, stalledCondition) == ok {
				t.Errorf("%s has the status %+v", key, s)
			}
		}
	})
}
