package inject

import (
	"fmt"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"github.com/ztmesh/ztmesh/internal/wire/trustfiles"
)

// If the Workload sets instanceCA, the sidecar writes trust bundles to a volume that the other containers can only read.
// The CA's key stays in stateVolume, which they do not mount.
const (
	trustVolume = "ztmesh-trust"
	trustDir    = "/var/run/ztmesh-trust"
)

// shareTrust makes the pod's containers use the sidecar's trust bundles, and returns the volume for them. The sidecar
// must not be in the patch yet.
func (in *injection) shareTrust(sidecar *corev1.Container) corev1.Volume {
	for i := range in.pod.Spec.InitContainers {
		in.useTrust(fmt.Sprint("/spec/initContainers/", i), &in.pod.Spec.InitContainers[i])
	}
	for i := range in.pod.Spec.Containers {
		in.useTrust(fmt.Sprint("/spec/containers/", i), &in.pod.Spec.Containers[i])
	}
	sidecar.Env = append(sidecar.Env, corev1.EnvVar{Name: "ZTAGENT_TRUST_DIR", Value: trustDir}) // older agents would reject a flag
	sidecar.VolumeMounts = append(sidecar.VolumeMounts, corev1.VolumeMount{Name: trustVolume, MountPath: trustDir})
	in.markDisposable(trustVolume)
	return corev1.Volume{Name: trustVolume, VolumeSource: corev1.VolumeSource{EmptyDir: &corev1.EmptyDirVolumeSource{}}}
}

// useTrust mounts the trust bundles in a container, and sets the variables that the container does not set itself.
func (in *injection) useTrust(path string, c *corev1.Container) {
	if !slices.ContainsFunc(c.VolumeMounts, isTrustMount) {
		prepend(in, path+"/volumeMounts", c.VolumeMounts, []corev1.VolumeMount{{Name: trustVolume, MountPath: trustDir, ReadOnly: true}})
	}
	var added []corev1.EnvVar
	for _, v := range trustfiles.Environment(trustDir) {
		if !slices.ContainsFunc(c.Env, func(own corev1.EnvVar) bool { return own.Name == v.Name }) {
			added = append(append(added, corev1.EnvVar{Name: v.Name, Value: v.Value}), fromSources(v.Name, c.EnvFrom)...)
		}
	}
	if added != nil {
		prepend(in, path+"/env", c.Env, added)
	}
}

func isTrustMount(m corev1.VolumeMount) bool { return m.Name == trustVolume }

// fromSources returns the entries that keep a variable from a container's envFrom. An entry in env overrides envFrom,
// and the webhook cannot read the sources. The kubelet uses the last entry of a name, but skips an optional key that
// does not exist.
func fromSources(name string, sources []corev1.EnvFromSource) (out []corev1.EnvVar) {
	for _, s := range sources {
		key, prefixed := strings.CutPrefix(name, s.Prefix)
		from := &corev1.EnvVarSource{}
		switch {
		case !prefixed || key == "":
			continue
		case s.ConfigMapRef != nil:
			from.ConfigMapKeyRef = &corev1.ConfigMapKeySelector{LocalObjectReference: s.ConfigMapRef.LocalObjectReference, Key: key, Optional: new(true)}
		case s.SecretRef != nil:
			from.SecretKeyRef = &corev1.SecretKeySelector{LocalObjectReference: s.SecretRef.LocalObjectReference, Key: key, Optional: new(true)}
		default:
			continue
		}
		out = append(out, corev1.EnvVar{Name: name, ValueFrom: from})
	}
	return out
}

// mountsTrust reports whether a container of the pod mounts the trust bundles already, as those of a copied pod do.
func mountsTrust(p *corev1.Pod) bool {
	return slices.ContainsFunc(slices.Concat(p.Spec.InitContainers, p.Spec.Containers), func(c corev1.Container) bool {
		return slices.ContainsFunc(c.VolumeMounts, isTrustMount)
	})
}
