package inject

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
)

// removeSidecar undoes an earlier injection. Backup tools and "kubectl debug" copy a pod together with its sidecar,
// whose arguments name the identity, servers and roots of the original. The result is false if the pod has a sidecar
// that no webhook injected, which is left as it is.
func (in *injection) removeSidecar() (bool, error) {
	s := &in.pod.Spec
	i := slices.IndexFunc(s.InitContainers, func(c corev1.Container) bool { return c.Name == SidecarName })
	if i >= 0 {
		args := s.InitContainers[i].Args
		at := slices.IndexFunc(args, func(arg string) bool { return strings.HasPrefix(arg, probesFlag) })
		if at < 0 {
			return false, nil
		}
		if err := json.Unmarshal([]byte(strings.ReplaceAll(args[at][len(probesFlag):], "$$", "$")), &in.copied); err != nil {
			return false, fmt.Errorf("cannot read the --probes argument of container %s: %w; create the pod from its original manifest", SidecarName, err)
		}
	}
	remove(in, "/spec/initContainers", &s.InitContainers, func(c corev1.Container) bool { return c.Name == SidecarName || c.Name == rulesName })
	remove(in, "/spec/volumes", &s.Volumes, func(v corev1.Volume) bool {
		return v.Name == stateVolume || v.Name == tokenVolume || v.Name == metricsTokenVolume || v.Name == trustVolume
	})
	return true, nil
}

// remove deletes the matching items from one of the pod's lists, and adds the same change to the patch.
func remove[T any](in *injection, path string, list *[]T, matches func(T) bool) {
	for i, item := range slices.Backward(*list) {
		if matches(item) {
			in.Patch = append(in.Patch, Operation{Op: "remove", Path: fmt.Sprint(path, "/", i)})
		}
	}
	*list = slices.DeleteFunc(*list, matches)
}
