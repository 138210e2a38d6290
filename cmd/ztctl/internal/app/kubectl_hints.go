package app

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// ClusterOwners maps each namespace that a Kubernetes cluster owns to the cluster's name. The documents of such a
// namespace are applied with kubectl instead of ztctl.
func ClusterOwners(j *learn.Judge) map[string]string {
	owners, mesh := map[string]string{}, spec.MeshOf(j.Documents())
	if len(mesh.GetKubernetes()) == 0 {
		return owners
	}
	byNamespace := map[string][]*spec.Document{}
	for _, d := range j.Documents() {
		byNamespace[d.Ref().Namespace] = append(byNamespace[d.Ref().Namespace], d)
	}
	for namespace, docs := range byNamespace {
		if owner := spec.OwnerOf(mesh, namespace, slices.Values(docs)); owner != "" {
			owners[namespace] = owner
		}
	}
	return owners
}

// ForKubectl prepares documents for "kubectl apply", which sends them one by one. Documents that overwrite a stored
// document with other content come last, so that no intermediate state denies a call that the final state allows. The
// annotation that the servers add to a cluster's documents is removed.
func ForKubectl(docs []*spec.Document, stored *learn.Judge) []*spec.Document {
	old := map[spec.Key]*spec.Document{}
	for _, d := range stored.Documents() {
		old[d.Key()] = d
	}
	var first, last []*spec.Document
	for _, d := range docs {
		copied := &spec.Document{Document: proto.CloneOf(d.Document)}
		delete(copied.GetMetadata().GetAnnotations(), spec.OriginAnnotation)
		if was := old[d.Key()]; was != nil && !proto.Equal(was.Document, d.Document) {
			last = append(last, copied)
		} else {
			first = append(first, copied)
		}
	}
	return append(first, last...)
}

// KubectlDelete returns the command that deletes a document of a namespace that a cluster owns.
func KubectlDelete(k spec.Key) string {
	return "kubectl delete " + spec.Kind{Name: k.Kind}.Plural() + ".ztmesh.dev -n " + k.Namespace + " " + k.Name
}

// ApplyWithKubectl is the instruction at the top of output for a namespace that a Kubernetes cluster owns.
const ApplyWithKubectl = "Apply this file with \"kubectl apply\", or commit it to your GitOps repository."
