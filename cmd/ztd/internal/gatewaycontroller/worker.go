package gatewaycontroller

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/client-go/dynamic"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	stepTimeout    = time.Minute
	minPause       = 250 * time.Millisecond // between two steps of a worker
	maxRetryPause  = 30 * time.Second
	resyncInterval = 10 * time.Minute
	eventInterval  = 30 * time.Minute // Kubernetes deletes an Event after an hour
)

// task identifies a Gateway or, if gateway is empty, the servers' access to the Secrets of a namespace.
type task struct{ namespace, gateway string }

// worker reconciles one task in its own goroutine, so that a slow admission webhook delays no other task.
type worker struct {
	*controller
	task
	woken chan struct{}

	applied  map[string]appliedObject // by kind
	reported map[string]time.Time     // when each Event was created
	verified map[string]time.Time     // when each Secret was last seen with the TLS type
}

// appliedObject records the input of an apply and the resulting resource version.
type appliedObject struct {
	input   *object
	version string
}

// run reconciles until ctx is done or nothing is left to maintain. A step returns the time until the next step, or 0 if
// it needs none.
func (w *worker) run(ctx context.Context) {
	step := w.reconcileGateway
	if w.gateway == "" {
		step = w.reconcileAccess
	}
	w.reported = map[string]time.Time{}
	for failures := 0; ; {
		limited, cancel := context.WithTimeout(ctx, stepTimeout)
		pause, err := step(limited)
		cancel()
		if failures++; err == nil {
			failures = 0
		} else if ctx.Err() == nil {
			pause = wait.Backoff{First: minPause, Max: maxRetryPause}.Delay(failures)
			if !apierrors.IsConflict(err) || failures > 3 { // a single conflict is routine
				w.reportFailure(ctx, err)
			}
		}
		if pause == 0 && w.retire(w) || wait.Sleep(ctx, minPause) != nil || wait.SleepUnless(ctx, max(pause, minPause), w.woken) != nil {
			return
		}
	}
}

func (w *worker) resource(kind string) dynamic.ResourceInterface {
	return w.client.Resource(resources[kind]).Namespace(w.namespace)
}

var errNotOwned = errors.New("the name is taken by an object with another owner; delete or rename that object")

// apply creates an object, or updates it if the controller owns the existing object.
func (w *worker) apply(ctx context.Context, want *object, owns func(metav1.Object) bool) error {
	kind, name, patch := want.GetKind(), want.GetName(), want.DeepCopy()
	switch old, err := w.resource(kind).Get(ctx, name, metav1.GetOptions{}); {
	case apierrors.IsNotFound(err):
		patch.SetResourceVersion("1") // a creation ignores the version, but an object that has appeared meanwhile causes a conflict
	case err != nil:
		return w.failure("read", kind, name, err)
	case !owns(old):
		return w.failure("create", kind, name, errNotOwned)
	case reflect.DeepEqual(w.applied[kind], appliedObject{want, old.GetResourceVersion()}):
		return nil
	default:
		patch.SetResourceVersion(old.GetResourceVersion())
		if !managesReplicas(old) {
			unstructured.RemoveNestedField(patch.Object, "spec", "replicas")
		}
	}
	result, err := w.resource(kind).Apply(ctx, name, patch, metav1.ApplyOptions{FieldManager: manager, Force: true})
	if err != nil {
		return w.failure("apply", kind, name, err)
	}
	if result.GetResourceVersion() != patch.GetResourceVersion() {
		w.Logger.Info("applied an object", "kind", kind, "namespace", w.namespace, "name", name)
	}
	w.applied[kind] = appliedObject{want, result.GetResourceVersion()}
	return nil
}

// managesReplicas reports whether the controller still manages spec.replicas. Scaling transfers the field to another manager.
func managesReplicas(o *object) bool {
	return slices.ContainsFunc(o.GetManagedFields(), func(e metav1.ManagedFieldsEntry) bool {
		var managed map[string]fields
		text, err := json.Marshal(e.FieldsV1)
		return e.Manager == manager && err == nil && json.Unmarshal(text, &managed) == nil && managed["f:spec"]["f:replicas"] != nil
	})
}

// remove deletes an object unless it has changed since it was cached.
func (w *worker) remove(ctx context.Context, o *metadata) error {
	err := w.resource(o.Kind).Delete(ctx, o.Name, metav1.DeleteOptions{Preconditions: &metav1.Preconditions{UID: &o.UID, ResourceVersion: &o.ResourceVersion}})
	if err != nil && !apierrors.IsNotFound(err) {
		return w.failure("delete", o.Kind, o.Name, err)
	}
	w.Logger.Info("deleted an object", "kind", o.Kind, "namespace", w.namespace, "name", o.Name)
	return nil
}

// failure adds the object and a hint to an error.
func (w *worker) failure(action, kind, name string, err error) error {
	hint := "; check the API server and its admission webhooks"
	switch {
	case errors.Is(err, errNotOwned):
		hint = ""
	case apierrors.IsForbidden(err) && len(w.Watched) > 0:
		hint = "; check the namespace's quotas and admission policies, and run \"helm upgrade\" if the namespace has lost its Role " + manager
	case apierrors.IsForbidden(err):
		hint = "; check the namespace's quotas and admission policies, and the ClusterRole " + manager
	case apierrors.IsInvalid(err):
		hint = "; check the Gateway's spec.infrastructure and the chart's gatewayAPI values"
	}
	return fmt.Errorf("cannot %s %s %s/%s: %w%s", action, kind, w.namespace, name, err, hint)
}

// reportFailure logs the failure of a step, and creates an Event for each affected Gateway.
func (w *worker) reportFailure(ctx context.Context, err error) {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	w.Logger.Warn("reconciliation failed; the controller tries again", "namespace", w.namespace, "gateway", w.gateway, "error", err)
	if w.gateway == "" {
		for _, r := range w.references() {
			w.warn(ctx, r.gateway, "SecretAccessFailed", err.Error())
		}
	} else if g := get[gwv1.Gateway](w.gateways, w.namespace+"/"+w.gateway); g != nil {
		w.warn(ctx, g, "DeployFailed", err.Error())
	}
}

// warn creates an Event for a Gateway, unless the worker has recently created the same Event.
func (w *worker) warn(ctx context.Context, g *gwv1.Gateway, reason, message string) {
	for key, at := range w.reported {
		if time.Since(at) > eventInterval {
			delete(w.reported, key)
		}
	}
	key, now := string(g.UID)+message, time.Now().UTC().Format(time.RFC3339)
	if _, recent := w.reported[key]; recent {
		return
	}
	name := fmt.Sprintf("%s-%.8x", manager, sha256.Sum256(fmt.Append(nil, key, time.Now().Truncate(eventInterval).Unix()))) // the same in each replica
	_, err := w.client.Resource(resources["Event"]).Namespace(g.Namespace).Create(ctx, &object{Object: fields{
		"apiVersion": "v1", "kind": "Event", "metadata": fields{"name": name}, "source": fields{"component": manager},
		"type": "Warning", "reason": reason, "message": message, "firstTimestamp": now, "lastTimestamp": now, "count": 1,
		"involvedObject": fields{"apiVersion": gwv1.GroupVersion.String(), "kind": "Gateway", "namespace": g.Namespace, "name": g.Name, "uid": g.UID},
	}}, metav1.CreateOptions{})
	if err != nil && !apierrors.IsAlreadyExists(err) {
		w.Logger.Warn("cannot create an Event", "namespace", g.Namespace, "gateway", g.Name, "event", message, "error", err)
		return
	}
	w.reported[key] = time.Now()
}
