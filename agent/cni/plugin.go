// Package cni implements a chained CNI plugin that loads the nftables rules for pods with a sidecar. Because
// the plugin loads the rules, the pods' containers need no Linux capabilities. The plugin needs no Kubernetes
// credentials, because it recognizes sidecar pods by the annotations that the container runtime passes to it.
package cni

import (
	"encoding/json"
	"io"

	"github.com/ztmesh/ztmesh/agent/pod"
)

// Name is both the plugin's CNI type and the name of its executable.
const Name = "ztmesh-cni"

// annotationsCapability is the CNI capability that makes the runtime pass the pod's annotations.
const annotationsCapability = "io.kubernetes.cri.pod-annotations"

// request is the configuration that the runtime sends.
type request struct {
	Version  string          `json:"cniVersion"`
	Previous json.RawMessage `json:"prevResult"`
	Runtime  struct {
		Annotations map[string]string `json:"io.kubernetes.cri.pod-annotations"`
	} `json:"runtimeConfig"`
}

// A Plugin holds the operations on the network namespace of a pod with an injected sidecar.
type Plugin struct {
	Load  func() error // installs the interception rules
	Check func() error // returns an error if the rules are missing; if Check is nil, the CHECK command always succeeds
}

// Run is like Plugin.Run for a plugin that has only a Load function.
//
// Deprecated: Use [Plugin.Run].
func Run(command string, in io.Reader, out io.Writer, load func() error) bool {
	return Plugin{Load: load}.Run(command, in, out)
}

// Run executes one CNI command and reports whether it succeeded. For a pod with an injected sidecar, the ADD
// command calls Load, and the CHECK command calls Check. If ADD fails, the pod does not start. No command
// removes the rules, because they disappear with the pod's network namespace.
func (p Plugin) Run(command string, in io.Reader, out io.Writer) bool {
	var req request
	var answer any
	err := json.NewDecoder(in).Decode(&req)
	operation := map[string]func() error{"ADD": p.Load, "CHECK": p.Check}[command]
	if err == nil && operation != nil && req.Runtime.Annotations[pod.InjectedKey] != "" {
		err = operation()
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
