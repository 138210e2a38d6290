package kubernetes

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// smallLog accepts only entries that add at most one Service.
type smallLog struct {
	Log
	recorded []string
}

func (l *smallLog) Propose(_ context.Context, e *logv1.Entry) (state.Result, error) {
	f := e.GetKubernetesFacts()
	if len(f.PutServices) > 1 {
		return state.Result{}, apierr.ErrTooLarge
	}
	for _, s := range slices.Concat(f.PutServices, f.DeleteServices) {
		l.recorded = append(l.recorded, state.KubernetesServiceKey(s))
	}
	return state.Result{}, nil
}

// TestTooManyFacts checks that a namespace whose changes do not fit in a log entry does not hold up the others.
func TestTooManyFacts(t *testing.T) {
	service := func(namespace, name string) *logv1.KubernetesService {
		return &logv1.KubernetesService{Cluster: "main", Namespace: namespace, Name: name}
	}
	log := &smallLog{}
	err := Config{Log: log}.proposeOrSplit(t.Context(), state.New(), &logv1.KubernetesFacts{
		Cluster:        "main",
		PutServices:    []*logv1.KubernetesService{service("bank", "a"), service("shop", "new"), service("bank", "b")},
		DeleteServices: []*logv1.KubernetesService{service("shop", "old")},
	})
	if !errors.Is(err, apierr.ErrTooLarge) || !strings.Contains(err.Error(), "namespace bank") {
		t.Errorf("got the error %v, want one that names namespace bank", err)
	}
	if want := []string{"main/shop/new", "main/shop/old"}; !slices.Equal(log.recorded, want) {
		t.Errorf("recorded %v, want %v", log.recorded, want)
	}
}
