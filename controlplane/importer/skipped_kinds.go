package importer

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/typo"
)

// policyKinds lists the kinds of objects that can deny requests, in both supported and unsupported products.
var policyKinds = []string{
	"AuthorizationPolicy", "PeerAuthentication", "RequestAuthentication", "EnvoyFilter", "WasmPlugin", "Sidecar",
	"NetworkPolicy", "AdminNetworkPolicy", "BaselineAdminNetworkPolicy", "ClusterNetworkPolicy", "GlobalNetworkPolicy",
	"CiliumNetworkPolicy", "CiliumClusterwideNetworkPolicy", "ServiceIntentions", "service-intentions", "TrafficPermissions",
}

// policyGroups maps each imported kind to its API group.
var policyGroups = map[string]string{
	"AuthorizationPolicy": istioGroup, "PeerAuthentication": istioGroup, "RequestAuthentication": istioGroup,
	"NetworkPolicy": "networking.k8s.io", "ServiceIntentions": consulGroup,
}

// inertGroups lists the API groups whose objects neither deny requests nor define pods.
var inertGroups = []string{
	"rbac.authorization.k8s.io", "autoscaling", "policy", "storage.k8s.io", "scheduling.k8s.io", "coordination.k8s.io", "discovery.k8s.io",
	"apiextensions.k8s.io", "admissionregistration.k8s.io", "events.k8s.io", "monitoring.coreos.com", "cert-manager.io", "telemetry.istio.io",
}

// inertKinds lists such objects in the core group.
var inertKinds = []string{
	"ConfigMap", "Secret", "ServiceAccount", "PersistentVolume", "PersistentVolumeClaim", "Endpoints", "Event", "LimitRange", "ResourceQuota", "Node",
}

// routingKinds lists the kinds of objects that route requests.
var routingKinds = []string{
	"Ingress", "IngressClass", "Gateway", "GatewayClass", "HTTPRoute", "GRPCRoute", "TCPRoute", "TLSRoute", "ReferenceGrant",
	"VirtualService", "DestinationRule", "ServiceEntry", "ServiceRouter", "ServiceSplitter", "ServiceResolver", "service-router", "service-splitter", "service-resolver",
}

// consulResources lists the kinds of the Consul custom resources that the import reads.
var consulResources = slices.Sorted(maps.Keys(consulKinds))

// skippedKind counts the objects of one kind that the import does not read.
type skippedKind struct {
	first *document
	count int
}

// skip handles a document that the importer does not convert. It records an input error if the document is
// probably a malformed policy. Otherwise, the document appears in a note or in Result.Ignored.
func (im *importer) skip(d *document) {
	group := policyGroups[d.kind]
	switch near := typo.Nearest(d.kind, policyKinds); {
	case d.kind == "Kustomization" && d.group != "kustomize.toolkit.fluxcd.io", strings.HasPrefix(filepath.Base(d.file), "kustomization."):
		im.noteUnread(d.root.place(), "this kustomization does not change any namespace, label, or policy", "the import does not apply kustomizations",
			"import the output of \"kubectl kustomize DIRECTORY\" instead")
	case d.loose && (d.root.get("terraformVersion") != nil || d.root.get("resource").isMapping()):
		im.terraform = append(im.terraform, d.file)
	case d.kind == "Status" && d.group == "" && !d.loose:
		d.root.mistake(emptyExport, "the document is an error from the Kubernetes API: %.200s", d.root.get("message").text())
	case d.loose && d.root.get("sourceName") != nil && d.root.get("destinationName") != nil:
		d.root.mistake("export each entry with \"consul config read -kind service-intentions -name SERVICE\"",
			"this intention is not in the format of a configuration entry")
	case d.kind == "" && (d.root.get("spec") != nil || d.hasFieldsOfPolicy()):
		d.root.mistake("set its kind", "the document looks like a policy but has no kind")
	case d.loose && near != "" && near != "service-intentions":
		d.root.mistake("set its apiVersion", "the %s has no apiVersion", d.kind)
	case group != "" && group != d.group && (d.group == "" || strings.Contains(d.group, "istio") || typo.Nearest(d.group, []string{group}) != ""):
		d.root.mistake("did you mean "+group+"?", "unknown group %q in apiVersion", d.group)
	case near == d.kind && near != "":
		if im.isNew(d, d.file+" has "+d.kind, "") {
			im.noteUnread(d.root.place(), "every "+d.kind+" in this file either stays active or denies only requests that the imported spec also denies",
				"this import does not read policies of that kind", "keep those policies active, or narrow the grants manually; each import reads the policies of only one product")
		}
	case near != "" && len(near) >= len("NetworkPolicy") && strings.EqualFold(d.kind[:1], near[:1]), d.hasFieldsOfPolicy():
		d.root.mistake("did you mean "+cmp.Or(near, "a policy")+"?", "unknown kind %q", d.kind)
	case d.group == consulGroup && consulKinds[d.kind] == "" && typo.Nearest(d.kind, consulResources) != "":
		d.root.mistake("did you mean "+typo.Nearest(d.kind, consulResources)+"?", "unknown kind %q", d.kind)
	case d.loose && d.root.get("configEntries", "bootstrap") != nil: // the entries are separate documents
	default:
		im.skipOther(d)
	}
}

// skipOther handles a document that is not itself a policy of a known kind.
func (im *importer) skipOther(d *document) {
	switch n := d.root.find(isEmbeddedPolicy); {
	case n != nil:
		kind := "embedded policy"
		if n.isMapping() {
			kind = n.get("kind").text()
		}
		im.noteUnread(n.place(), "this "+kind+" denies only requests that the imported spec also denies",
			"the import does not read policies that are embedded in other objects",
			"export the policy from the cluster, and import the exported file: kubectl get KIND -A -o yaml")
	case d.kind == "":
		if im.isNew(d, d.file+" has no kind", "") {
			im.noteUnread(d.root.place(), "this document neither denies requests nor defines pods", "the import does not read documents without a kind",
				"if the file belongs to a Helm chart, import the output of \"helm template CHART\" instead")
		}
	case !d.loose && (slices.Contains(inertGroups, d.group) || d.group == "" && slices.Contains(inertKinds, d.kind)):
		im.ignored[d.kind]++
	default:
		name := d.kind
		if !d.loose {
			name = strings.TrimPrefix(d.group+"/", "/") + d.version + " " + d.kind
		}
		if im.skipped[name] == nil {
			im.skipped[name] = &skippedKind{first: d}
		}
		im.skipped[name].count++
	}
}

// noteSkipped adds one note for each kind of object and each file that the import did not read.
func (im *importer) noteSkipped() {
	for name, s := range im.skipped {
		at, objects := s.first.root.place(), fmt.Sprintf("%s (%s)", name, phrase.Count(s.count, "object", "objects"))
		if slices.Contains(routingKinds, s.first.kind) {
			im.note(at, Differs, "the spec has no equivalent of "+objects, "the import does not convert routing rules",
				"keep the objects that your ingress controller uses; express splits, timeouts and retries as ServiceRoutes, "+
					"or keep Gateway API routes (see "+manual.URL("docs/guides/gateway-api.md")+"); declare external hosts as external Services")
		} else {
			im.noteUnread(at, objects+" neither denies requests nor defines pods", "the import does not know that kind",
				"check the apiVersion and kind; if a controller creates policies or pods from the objects, export those from the cluster")
		}
	}
	for _, file := range im.Unread {
		im.noteUnread(place{file: file, line: 1}, "this file defines no active policy", "the file mentions a kind of policy but was skipped",
			"to read the file, pass its name as an argument; if the file is a template, render it first")
	}
}

// policyText matches the kind of a policy in a string that holds YAML or HCL.
var policyText = regexp.MustCompile(`(?mi)^\s*kind\s*[:=]\s*"?(?:` + strings.Join(policyKinds, "|") + `)\b`)

// isEmbeddedPolicy reports whether n is a policy, for example in a Template, or a string that holds a policy, for
// example in a ConfigMap.
func isEmbeddedPolicy(n *node) bool {
	if !n.isMapping() {
		return strings.Contains(n.raw.Value, "\n") && MayHavePolicies([]byte(n.raw.Value)) && policyText.MatchString(n.raw.Value)
	}
	fields := n.fields()
	return slices.ContainsFunc(fields, func(c *node) bool { return c.name == "kind" && policyGroups[c.raw.Value] != "" }) &&
		slices.ContainsFunc(fields, func(c *node) bool { return c.name == "spec" })
}

// hasFieldsOfPolicy reports whether d looks like a policy, regardless of its kind.
func (d *document) hasFieldsOfPolicy() bool {
	switch d.group {
	case policyGroups["NetworkPolicy"]:
		return d.root.get("spec", "podSelector") != nil
	case consulGroup:
		return d.root.get("spec", "sources") != nil
	}
	return d.group == istioGroup || d.loose && d.root.get("sources") != nil
}

// MayHavePolicies reports whether text mentions the name of any policy kind.
func MayHavePolicies(text []byte) bool {
	inTerraform := []string{"service_intentions", "consul_intention", "network_policy"}
	return slices.ContainsFunc(slices.Concat(policyKinds, inTerraform), func(kind string) bool { return bytes.Contains(text, []byte(kind)) })
}
