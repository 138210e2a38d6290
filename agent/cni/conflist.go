package cni

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// A file with a single plugin, such as 10-net.conf, cannot hold a chain. The installer leaves such a file to its
// owner, which may rewrite or delete it, and maintains the chain in a copy, such as 10-net-ztmesh.conflist. The
// container runtime prefers the copy, because "-" sorts before ".".
const copySuffix = "-ztmesh.conflist"

// When the thin variant of Multus starts, it delegates to the first file whose name does not start with
// "00-multus.conf", so Multus would call itself through a copy. The installer therefore replaces that variant's file
// with a list, and records the original name in the plugin's entry.
const (
	thinMultus  = "multus"
	replacesKey = "replaces"
)

// object is a JSON object in a network configuration.
type object = map[string]any

// An edit writes a network configuration file, or deletes the file if the content is nil.
type edit struct {
	file    string
	content object
}

// Chain adds the CNI plugin to the pod network configuration in dir, or removes the plugin if the wanted
// parameter is false. It returns the path of a modified file, or "" if no change was needed.
func Chain(dir string, wanted bool) (changed string, err error) {
	edits, err := plan(dir, wanted)
	for _, e := range edits {
		if err := e.apply(); err != nil {
			return "", err
		}
	}
	if len(edits) > 0 {
		changed = edits[0].file
	}
	return changed, err
}

// CheckChain returns an error if Chain would fail or would modify a file.
func CheckChain(dir string, wanted bool) error {
	edits, err := plan(dir, wanted)
	switch {
	case err != nil || len(edits) == 0:
		return err
	case !wanted:
		return fmt.Errorf("%s has not been removed from %s yet; see the log of the ztmesh-cni pod on this node", Name, dir)
	}
	return fmt.Errorf("%s is missing from %s, so new pods with a sidecar cannot start on this node; if this persists, %s", Name, edits[0].file, revertHint(edits[0].file))
}

// revertHint returns the fix for a file from which another program removes the plugin.
func revertHint(file string) string {
	network, _ := readNetwork(file) // without the content, the general hint applies
	if slices.ContainsFunc(pluginsOf(network), hasType("cilium-cni")) {
		return "set cni.exclusive=false in Cilium's Helm values and restart Cilium, because Cilium otherwise restores its file after each change"
	}
	return "configure the network's installer to keep other plugins in its file, or set cni.enabled=false in the ztmesh chart"
}

func (e edit) apply() error {
	if e.content == nil {
		return os.Remove(e.file)
	}
	raw, err := json.MarshalIndent(e.content, "", "  ")
	if err != nil {
		return err
	}
	return privatefile.Write(e.file, append(raw, '\n'))
}

// plan returns the edits that add or remove the plugin. If plan also returns an error, the edits are still valid.
func plan(dir string, wanted bool) (edits []edit, err error) {
	files, copies, err := networkFiles(dir)
	if err != nil {
		return nil, err
	}
	if len(files) == 0 && wanted {
		err = fmt.Errorf("%s does not contain a network configuration yet; if this persists, set the chart's platform or cni.confDir", dir)
	}
	for i, file := range files {
		// Container runtimes use the first file. The copy of a later file stays, because Multus may delegate to the copy.
		hasCopy := slices.Contains(copies, copyOf(file))
		if wanted && i > 0 && !hasCopy {
			continue
		}
		var more []edit
		network, failure := readNetwork(file)
		if failure == nil && wanted {
			more, failure = planAddition(file, network)
		} else if failure == nil {
			more = planRemoval(file, network)
		}
		if edits = append(edits, more...); i == 0 {
			err = failure
		}
		if wanted && (failure != nil || needsCopy(network)) {
			copies = slices.DeleteFunc(copies, func(c string) bool { return c == copyOf(file) })
		}
	}
	for _, unused := range copies {
		edits = append(edits, edit{file: unused})
	}
	return edits, err
}

func planAddition(file string, network object) ([]edit, error) {
	entry := object{"type": Name, "capabilities": object{annotationsCapability: true}}
	if plugins := pluginsOf(network); len(plugins) > 0 {
		if slices.ContainsFunc(plugins, hasType(Name)) {
			return nil, nil
		}
		network["plugins"] = append(plugins, entry)
		return []edit{{file, network}}, nil
	}
	version, _ := network["cniVersion"].(string)
	switch {
	case network["type"] == nil:
		return nil, fmt.Errorf("%s names no plugin to add %s to; correct or delete the file", file, Name)
	case slices.Contains([]string{"", "0.1.0", "0.2.0"}, version):
		return nil, fmt.Errorf("%s has cniVersion %q, which cannot chain plugins; set cniVersion to 0.3.0 or newer", file, version)
	}
	list := object{"cniVersion": version, "name": network["name"], "plugins": []any{network, entry}}
	if !needsCopy(network) {
		entry[replacesKey] = filepath.Base(file)
		return []edit{{stem(file) + ".conflist", list}, {file: file}}, nil
	}
	if current, err := readNetwork(copyOf(file)); err == nil && reflect.DeepEqual(current, list) {
		return nil, nil
	}
	return []edit{{copyOf(file), list}}, nil
}

func planRemoval(file string, network object) []edit {
	plugins := pluginsOf(network)
	i := slices.IndexFunc(plugins, hasType(Name))
	if i < 0 {
		return nil
	}
	original, _ := plugins[i].(object)[replacesKey].(string)
	if first, ok := plugins[0].(object); ok && original != "" && len(plugins) == 2 {
		return []edit{{filepath.Join(filepath.Dir(file), filepath.Base(original)), first}, {file: file}}
	}
	network["plugins"] = slices.DeleteFunc(plugins, hasType(Name))
	return []edit{{file, network}}
}

// networkFiles returns the paths of the network configurations in a directory, in name order. It lists the installer's
// copies separately.
func networkFiles(dir string) (files, copies []string, err error) {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		switch path := filepath.Join(dir, e.Name()); {
		case e.IsDir():
		case strings.HasSuffix(path, copySuffix):
			copies = append(copies, path)
		case slices.Contains([]string{".conf", ".conflist", ".json"}, filepath.Ext(path)):
			files = append(files, path)
		}
	}
	return files, copies, err
}

func readNetwork(file string) (network object, err error) {
	raw, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	decoder := json.NewDecoder(bytes.NewReader(raw))
	decoder.UseNumber()
	if err := decoder.Decode(&network); err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return network, nil
}

func stem(file string) string { return strings.TrimSuffix(file, filepath.Ext(file)) }

func copyOf(file string) string { return stem(file) + copySuffix }

func needsCopy(network object) bool {
	return len(pluginsOf(network)) == 0 && network["type"] != thinMultus
}

func pluginsOf(network object) []any {
	plugins, _ := network["plugins"].([]any)
	return plugins
}

func hasType(name string) func(plugin any) bool {
	return func(plugin any) bool {
		fields, _ := plugin.(object)
		return fields["type"] == name
	}
}
