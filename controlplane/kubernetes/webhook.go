package kubernetes

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"

	admissionv1 "k8s.io/api/admission/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/unchecked"
)

// webhookName is the name of both webhook configurations.
const webhookName = "ztmesh"

// These constants limit the resources that webhook requests can use. Anyone can call the webhooks, because
// they do not authenticate the Kubernetes API server. A webhook call has no side effects, so consuming
// resources is the only harm that a caller can do.
const (
	maxReview   = 4 << 20   // fits the old and new versions of a maximum-size object
	smallReview = 256 << 10 // smaller reviews never queue, so slow senders cannot delay ordinary pods
	maxLarge    = 16        // maximum number of concurrent large reviews
)

// admit is an admission webhook handler. It returns a patch for the object, or an error to reject the object.
type admit func(cluster string, req *admissionv1.AdmissionRequest) (changes []inject.Operation, warnings []string, err error)

// Webhooks returns the handler for the admission webhooks. Kubernetes API servers call the webhooks before
// they store a pod, a ztmesh object or a changed pod template.
func (all *Clusters) Webhooks() http.Handler {
	mux, places := http.NewServeMux(), make(chan struct{}, maxLarge)
	for path, decide := range map[string]admit{
		"inject": all.admitPod(false), "inject-cni": all.admitPod(true), "validate": all.admitDocument, "rollout": all.admitController,
	} {
		mux.HandleFunc("POST /"+path+"/{cluster}", func(w http.ResponseWriter, r *http.Request) {
			if r.ContentLength >= 0 && r.ContentLength <= smallReview {
				decide.serve(w, r)
				return
			}
			select {
			case places <- struct{}{}:
				defer func() { <-places }()
				decide.serve(w, r)
			case <-r.Context().Done():
			}
		})
	}
	return mux
}

func (decide admit) serve(w http.ResponseWriter, r *http.Request) {
	var review admissionv1.AdmissionReview
	if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxReview)).Decode(&review); err != nil || review.Request == nil {
		http.Error(w, "the request body is not a valid AdmissionReview", http.StatusBadRequest)
		return
	}
	changes, warnings, err := decide(r.PathValue("cluster"), review.Request)
	answer := &admissionv1.AdmissionResponse{UID: review.Request.UID, Warnings: warnings}
	if err == nil && changes != nil {
		answer.PatchType = new(admissionv1.PatchTypeJSONPatch)
		answer.Patch, err = json.Marshal(changes)
	}
	if answer.Allowed = err == nil; err != nil {
		answer.Result = &metav1.Status{Message: err.Error()}
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(admissionv1.AdmissionReview{TypeMeta: review.TypeMeta, Response: answer}) // a write error means that the client has disconnected
}

// admitDocument validates one object in isolation and rejects it if it is invalid. The other objects that it
// relates to may not exist yet, so problems that involve several objects are detected later, when the objects
// are applied. It also rejects the output of "ztctl onboard" that would overwrite existing policy; see package unchecked.
func (all *Clusters) admitDocument(cluster string, req *admissionv1.AdmissionRequest) ([]inject.Operation, []string, error) {
	if req.Kind.Kind == probeKind {
		return nil, nil, nil
	}
	object, d, err := reviewed(cluster, req.Object.Raw)
	if object.GetDeletionTimestamp() != nil {
		return nil, nil, nil
	} else if err != nil {
		return nil, nil, err
	}
	oldObject, old, _ := reviewed(cluster, req.OldObject.Raw) // old is nil for a new or invalid object
	mark, overwrites := object.GetAnnotations()[unchecked.Annotation], false
	if old != nil {
		overwrites = unchecked.Overwrites(old, d, oldObject.GetAnnotations()[unchecked.Annotation], mark)
	} else if _, v, err := all.cfg.current(); err == nil {
		overwrites = unchecked.Reopens(d, mark, v.OfNamespace(req.Namespace))
	}
	if overwrites {
		return nil, nil, fmt.Errorf("\"ztctl onboard\" generated %s without reading the cluster, and it would overwrite existing policy; "+
			"run onboard again with access to the cluster, or remove the annotation %s to apply it anyway", d.Key(), unchecked.Annotation)
	}
	return nil, append(all.ownershipWarnings(cluster, req.Namespace), trustWarnings(old, d)...), nil
}

// trustWarnings explains what a Workload's pods lose when it gets an instance CA. The injector cannot keep a variable from an
// image's ENV, because Kubernetes does not show it the image. old may be nil.
func trustWarnings(old, d *spec.Document) []string {
	if d.GetWorkload().GetInstanceCa() == nil || old != nil && old.GetWorkload().GetInstanceCa() != nil {
		return nil
	}
	return []string{fmt.Sprintf("new pods of %s get SSL_CERT_FILE, JAVA_TOOL_OPTIONS and similar variables, which override the ENV and the CAs of "+
		"their images; list private CAs in instanceCA.additionalRoots, and move the image's Java options to the container's env", d.Key())}
}

// reviewed returns an object of an admission request, which is never nil, and its document.
func reviewed(cluster string, raw []byte) (*unstructured.Unstructured, *spec.Document, error) {
	object := &unstructured.Unstructured{}
	if err := object.UnmarshalJSON(raw); err != nil {
		return object, nil, err
	}
	file, err := fileOf(cluster, object)
	if err != nil {
		return object, nil, err
	}
	docs, problems := spec.Parse([]spec.File{file})
	if len(problems) > 0 {
		return object, nil, errors.New(describe(apierr.Problems(problems)))
	} else if len(docs) != 1 {
		return object, nil, fmt.Errorf("%s is not a ztmesh object", file.Name)
	}
	return object, docs[0], nil
}

// publishRoots keeps the CA bundle of each webhook configuration in sync with the mesh's roots, so that the
// API server can verify the webhooks, even during a root rotation.
func (c *cluster) publishRoots(ctx context.Context) error {
	roots := identity.EncodeDER(c.cfg.Log.State().Roots())
	var errs []error
	for _, kind := range c.webhooks {
		for config := range kind.all {
			var changes []inject.Operation
			for i, w := range config.Webhooks {
				if !bytes.Equal(w.ClientConfig.CABundle, roots) {
					changes = append(changes, inject.Operation{Op: "add", Path: fmt.Sprintf("/webhooks/%d/clientConfig/caBundle", i), Value: roots})
				}
			}
			if changes != nil {
				errs = append(errs, patch(ctx, c.client.Resource(kind.resource), config.Name, types.JSONPatchType, changes))
			}
		}
	}
	return errors.Join(errs...)
}
