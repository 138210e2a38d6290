// Package cni is a chained CNI plugin that loads the rules of pods with a sidecar, so that nothing in them needs a
// capability. It learns from the container runtime which pods these are, and has no credentials.
package cni

import (
	"encoding/json"
	"io"

	"github.com/ztmesh/ztmesh/agent/pod"
)

// Name is the type of the plugin, and the name of its program.
const Name = "ztmesh-cni"

// annotationsCapability makes the runtime pass the annotations of the pod.
const annotationsCapability = "io.kubernetes.cri.pod-annotations"

// request is the configuration that the runtime sends.
type request struct {
	Version  string          `json:"cniVersion"`
	Previous json.RawMessage `json:"prevResult"`
	Runtime  struct {
		Annotations map[string]string `json:"io.kubernetes.cri.pod-annotations"`
	} `json:"runtimeConfig"`
}

// Run carries out one command of the runtime, and reports whether it succeeded. load loads the rules. They go with
// the network of the pod, so only ADD has something to do. An error keeps the pod from starting.
func Run(command string, in io.Reader, out io.Writer, load func() error) bool {
	var req request
	var answer any
	err := json.NewDecoder(in).Decode(&req)
	if err == nil && command == "ADD" && req.Runtime.Annotations[pod.InjectedKey] != "" {
		err = load()
	}
	switch {
	case command == "VERSION":
		answer, err = map[string]any{"cniVersion": "1.1.0", "supportedVersions": []string{"0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"}}, nil
	case err != nil:
		answer = map[string]any{"cniVersion": req.Version, "code": 100, "msg": Name + ": " + err.Error()}
	case command == "ADD":
		answer = req.Previous
	default:
		return true
	}
	return json.NewEncoder(out).Encode(answer) == nil && err == nil
}
