package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/net/wellknown"
)

const (
	defaultAccount     = "default"
	namespaceNameLabel = "kubernetes.io/metadata.name"
)

// opaquePorts lists the Service port numbers for which Istio skips automatic HTTP detection. These ports
// carry HTTP only if the protocol is declared.
var opaquePorts = []uint32{25, 53, 3306, 27017}

// service is a Kubernetes Service.
type service struct {
	at       place
	ref      spec.Ref
	labels   map[string]string
	selector selector
	ports    []servicePort
}

type servicePort struct {
	name, protocol string
	number         uint32
	target         string // a port number or the name of a container port
	serverFirst    bool
}

func (s *service) selects(p *pod) truth {
	if s.ref.Namespace != p.namespace || len(s.selector) == 0 {
		return no
	}
	return s.selector.selects(p.labels)
}

// targetIn returns the pod port that sp forwards to, or 0 if it is unknown.
func (sp servicePort) targetIn(p *pod) uint32 {
	if number, ok := parsePort(sp.target); ok {
		return number
	}
	return p.portNamed(sp.target)
}

func (p *pod) portNamed(name string) uint32 {
	if i := slices.IndexFunc(p.ports, func(o port) bool { return o.name == name }); i >= 0 {
		return p.ports[i].number
	}
	return 0
}

// readManifest consumes a document that describes workloads, and reports whether it recognized the document.
func (im *importer) readManifest(d *document) bool {
	if d.loose {
		return false
	}
	switch d.group + "/" + d.kind {
	case "/Pod":
		im.readPod(d, d.root)
	case "apps/Deployment", "apps/StatefulSet", "apps/DaemonSet", "apps/ReplicaSet", "extensions/Deployment", "extensions/DaemonSet", "extensions/ReplicaSet",
		"/ReplicationController", "batch/Job", "argoproj.io/Rollout", "apps.openshift.io/DeploymentConfig":
		if d.root.get("metadata", "ownerReferences") == nil || d.kind != "ReplicaSet" { // skip owned ReplicaSets, because a Deployment keeps its old ones
			im.readPod(d, d.root.get("spec", "template"))
		} else {
			im.ignored["ReplicaSet of a Deployment"]++
		}
	case "batch/CronJob":
		im.readPod(d, d.root.get("spec", "jobTemplate", "spec", "template"))
	case "/Service":
		im.readService(d)
	case "/Namespace":
		im.readNamespace(d)
	case "gateway.networking.k8s.io/Gateway":
		im.waypoints[spec.Ref{Namespace: d.namespace, Name: d.name}] = strings.Contains(d.root.get("spec", "gatewayClassName").text(), "waypoint")
	default:
		if d.group+"/v1alpha1" != spec.APIVersion {
			return false
		}
		im.readGiven(d)
	}
	return true
}

func (im *importer) describe(name string) {
	n := im.namespaces[name]
	n.described = true
	im.namespaces[name] = n
}

func (im *importer) readNamespace(d *document) {
	d.label = "Namespace " + d.name
	requireRendered(d.root.get("metadata", "name"), d.root.get("metadata", "labels"))
	n := im.namespaces[d.name]
	n.labels = d.root.get("metadata", "labels").textMap()
	n.labels[namespaceNameLabel] = d.name
	if im.isNew(d, d.label, fmt.Sprint(n.labels)) {
		im.namespaces[d.name] = n
	}
}

func (im *importer) readPod(d *document, template *node) {
	podSpec := template.get("spec")
	if podSpec == nil {
		im.noteUnread(d.root.place(), d.label+" does not change the labels or service account of any pod", "the object has no pod spec",
			"if the object is a patch, import the output of \"kubectl kustomize DIRECTORY\" instead")
		return
	}
	requireRendered(d.root.get("metadata", "namespace"), template.get("metadata", "labels"), podSpec.get("serviceAccountName"))
	if podSpec.get("hostNetwork").boolean() {
		im.note(d.root.place(), LeftOut, d.label, "pods with hostNetwork do not get a sidecar",
			"add an Exception to allow calls from these pods; see "+manual.URL("docs/reference/kinds/block.md#exception"))
		return
	}
	account := cmp.Or(podSpec.get("serviceAccountName").text(), podSpec.get("serviceAccount").text(), defaultAccount)
	p := &pod{
		at: d.root.place(), namespace: d.namespace, identity: spec.Ref{Namespace: d.namespace, Name: account},
		labels:      podLabels(d, template),
		annotations: template.get("metadata", "annotations").textMap(),
	}
	p.owner = ownerOf(d, p.labels.known["pod-template-hash"])
	p.hasProxy = slices.ContainsFunc(slices.Concat(podSpec.get("containers").list(), podSpec.get("initContainers").list()), isProxy)
	for _, c := range podSpec.get("containers").list() {
		for _, n := range c.get("ports").list() {
			name, number := n.get("name").text(), n.get("containerPort").port()
			if isTCP(n) && number != 0 && !isProxy(c) {
				p.ports = append(p.ports, port{name: name, number: number, protocol: protocolOf(name)})
			}
		}
	}
	if key := fmt.Sprint(p.owner, p.identity, p.labels, p.ports); im.seen[key] == nil { // keep only one of several identical replicas
		im.seen[key] = d
		im.addPod(p)
	}
	im.describe(d.namespace)
}

func isProxy(container *node) bool {
	return slices.Contains([]string{"istio-proxy", "consul-dataplane"}, container.get("name").text())
}

// ownerOf returns the object that users associate with the pods of d, such as their Deployment.
func ownerOf(d *document, hash string) spec.Key {
	owner := spec.Key{Kind: d.kind, Namespace: d.namespace, Name: d.name}
	if refs := d.root.get("metadata", "ownerReferences").list(); len(refs) > 0 && (d.kind == "Pod" || d.kind == "Job") {
		owner.Kind, owner.Name = refs[0].get("kind").text(), refs[0].get("name").text()
	}
	if name, found := strings.CutSuffix(owner.Name, "-"+hash); found && owner.Kind == "ReplicaSet" {
		owner.Kind, owner.Name = "Deployment", name
	}
	return owner
}

func isTCP(n *node) bool { return cmp.Or(n.get("protocol").text(), "TCP") == "TCP" }

func (im *importer) readService(d *document) {
	if host := d.root.get("spec", "externalName").text(); host != "" {
		im.note(d.root.place(), Differs, "the spec has no equivalent of "+d.label, "the Service is only another name for "+host,
			"if the host is outside the mesh, declare it as an external Service, and grant calls to that Service")
		return
	}
	requireRendered(d.root.get("metadata", "namespace"), d.root.get("spec", "selector"))
	s := &service{
		at: d.root.place(), ref: spec.Ref{Namespace: d.namespace, Name: d.name},
		labels: d.root.get("metadata", "labels").textMap(), selector: selectorOf(d.root.get("spec", "selector").textMap()),
	}
	for _, n := range d.root.get("spec", "ports").list() {
		if name := n.get("name").text(); isTCP(n) {
			p := servicePort{
				name: name, protocol: protocolOf(cmp.Or(n.get("appProtocol").text(), name)),
				number: n.get("port").port(), target: cmp.Or(n.get("targetPort").text(), n.get("port").text()),
			}
			p.serverFirst = wellknown.LikelyServerFirst(p.number, name, n.get("appProtocol").text())
			if p.protocol == "" && slices.Contains(opaquePorts, p.number) {
				p.protocol = protocolTCP
			}
			s.ports = append(s.ports, p)
		}
	}
	if im.isNew(d, d.label, fmt.Sprint(s.selector, s.ports)) {
		im.addService(s)
	}
}

// readGiven copies an existing ztmesh document from the input to the output. The copy is needed because
// applying the output replaces whole namespaces and would delete any document that the output lacks. Grants
// and Assertions are not copied, because the output must grant only the access that the imported policies
// allow. For those two kinds, readGiven adds a note instead.
func (im *importer) readGiven(d *document) {
	if d.kind == spec.KindGrant || d.kind == spec.KindAssertion {
		im.note(place{file: d.file, line: 1}, Differs, "the Grants and Assertions in this file are not copied to the output",
			"the output grants only the access that the imported policies allow", "store those Grants and Assertions next to the generated spec, or apply the generated spec with --merge")
		return
	}
	text, err := yaml.Marshal(d.root.raw)
	if err != nil {
		d.root.mistake("check the document with \"ztctl validate\"", "%s: %v", d.label, err)
		return
	}
	docs, problems := spec.Parse([]spec.File{{Name: d.file, Content: text}})
	for _, p := range problems {
		d.root.mistake("check the document with \"ztctl validate\"", "%s: %s %s: %s", d.label, p.Code, p.Path, p.Message)
	}
	if len(problems) > 0 || !im.isNew(d, "ztmesh "+docs[0].Key().String(), string(spec.Canonical(docs[0]))) {
		return
	}
	im.given = append(im.given, docs[0])
	if given := docs[0].GetWorkload(); given != nil {
		w := im.addWorkload(d.root.place(), docs[0].Ref().Namespace, d.name)
		w.given, w.account = true, given.GetAttest().GetKubernetes().GetServiceAccount()
		w.labels = maps.Clone(docs[0].GetMetadata().GetLabels())
		for _, p := range given.GetServes() {
			w.ports = append(w.ports, port{name: p.GetName(), number: p.GetPort(), protocol: p.GetProtocol(), serverFirst: p.GetServerFirst()})
		}
		im.describe(w.ref.Namespace)
	}
}
