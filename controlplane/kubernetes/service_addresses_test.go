package kubernetes

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// expose adds a LoadBalancer Service for the pod of the namespace shop, as an informer would. It returns all records.
func (c *cachedCluster) expose(fields, ingress string) (services map[string]*logv1.KubernetesService, problems string) {
	c.t.Helper()
	c.addPod("shop", "10.1.0.1", "10.1.0.1")
	c.putService("shop", "s", "10.96.0.1", 80)
	var object unstructured.Unstructured
	err := object.UnmarshalJSON(fmt.Appendf(nil, `{"kind": "Service", "metadata": {"namespace": "shop", "name": "s", "annotations": {"lb.test/ips": "fd00::9, 192.0.2.9"}},
		"spec": {"type": "LoadBalancer", "ports": [{"protocol": "TCP", "port": 80, "targetPort": 8080, "nodePort": 30080}, {"protocol": "UDP", "port": 80, "nodePort": 30081}], %s},
		"status": {"loadBalancer": {"ingress": [%s]}}}`, fields, ingress))
	s, reduced := reduce[serviceObject](&object)
	if err := errors.Join(err, reduced, c.services.store.Add(s)); err != nil {
		c.t.Fatal(err)
	}
	services, list := c.meshServices(c.st, c.v, c.members)
	return services, strings.Join(texts(list), "\n")
}

func checkRecord(t *testing.T, name string, got proto.Message, text string) {
	t.Helper()
	want := got.ProtoReflect().New().Interface()
	if err := prototext.Unmarshal([]byte(text), want); err != nil || !proto.Equal(got, want) {
		t.Errorf("%s: got %v, want %v (%v)", name, got, want, err)
	}
}

func TestServiceAddresses(t *testing.T) {
	const (
		ipv4, dual = `"clusterIPs": ["10.96.0.1"]`, `"clusterIPs": ["fd00:96::1", "10.96.0.1"]`
		first      = `address: "10.96.0.1" `
		both       = first + `second_address: "fd00:96::1" `
		local      = `, "internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"`
	)
	var ranges []string
	for i := range maxExternalEntries + 1 {
		ranges = append(ranges, fmt.Sprintf(`"10.%d.%d.0/24"`, i/256, i%256))
	}
	for _, tt := range []struct{ name, fields, ingress, want, problem string }{
		{"traffic policies", dual + local, "", both + "node_local: true local_node_ports: true", ""},
		{"IPv6 only", `"clusterIPs": ["fd00:96::1"]` + local, "", `address: "fd00:96::1" node_local: true`, ""},
		{"assigned", ipv4, `{"ip": "192.0.2.1", "ipMode": "VIP"}`, first + `external_addresses {address: "192.0.2.1" assigned: true}`, ""},
		{"not routed by kube-proxy", ipv4, `{"ip": "192.0.2.1", "ipMode": "Proxy"}, {"hostname": "lb.test"}, {"ip": "fd00::1"}`, first, ""},
		{"requested", ipv4 + `, "loadBalancerIP": "192.0.2.1"`, `{"ip": "192.0.2.1"}`, first + `external_addresses {address: "192.0.2.1"}`, ""},
		{"annotated", ipv4, `{"ip": "192.0.2.9"}`, first + `external_addresses {address: "192.0.2.9"}`, ""},
		{"external IP", ipv4 + `, "externalIPs": ["192.0.2.1"]`, `{"ip": "192.0.2.1"}`, first + `external_addresses {address: "192.0.2.1"}`, ""},
		{
			"source ranges", dual + `, "loadBalancerSourceRanges": [" 10.1.2.3/16"]`, `{"ip": "192.0.2.1"}, {"ip": "FD00::1"}`,
			both + `external_addresses [{address: "192.0.2.1" assigned: true source_ranges: "10.1.0.0/16"}, {address: "fd00::1" assigned: true}]`, "",
		},
		{"too many ranges", ipv4 + `, "loadBalancerSourceRanges": [` + strings.Join(ranges, ",") + "]", `{"ip": "192.0.2.1"}`, first, "split the Service"},
		{"invalid or reserved", dual + `, "externalIPs": ["127.0.0.1", "0.0.0.0", "fd00::1%'", "x"]`, "", both, ""},
		{"ClusterIP", ipv4 + `, "externalIPs": ["10.96.0.1"]`, "", first, "a ClusterIP"},
		{"pod", ipv4, `{"ip": "10.1.0.1"}`, first, "the address of a pod"},
		{"virtual", ipv4, `{"ip": "240.77.0.5"}`, first, "virtualCIDR"},
		{"server", ipv4, `{"ip": "192.0.2.50"}`, first, "a ztmesh server"},
	} {
		c := newCachedCluster(t)
		c.commit(&logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: "s", AdminAddress: "192.0.2.50:80"}}}})
		services, problems := c.expose(tt.fields, tt.ingress)
		checkRecord(t, tt.name, services["east/shop/s"], tt.want+` cluster: "east" namespace: "shop" name: "s" domain: "cluster.local"
			backends {workload: "shop/app"} ports {port: 80 target: 8080 node_port: 30080}`)
		if !strings.Contains(problems, tt.problem) || tt.problem == "" && problems != "" {
			t.Errorf("%s: got the problems %q, want %q", tt.name, problems, tt.problem)
		}

		c.cfg.Readable = func(f state.Feature) error {
			if f.Format() > 5 {
				return errors.New("a server is older")
			}
			return nil
		}
		services, _ = c.expose(tt.fields, tt.ingress)
		facts := &logv1.KubernetesFacts{PutServices: []*logv1.KubernetesService{services["east/shop/s"]}}
		if got := state.FormatOf(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: facts}}); got > 5 {
			t.Errorf("%s: with an older server, the record needs format %d, want at most 5", tt.name, got)
		}
	}
}

func TestNodeAddresses(t *testing.T) {
	c := newCachedCluster(t)
	cacheObject(t, c.nodes, `"metadata": {"name": "a"}, "status": {"addresses": [{"type": "Hostname", "address": "10.9.9.9"},
		{"type": "ExternalIP", "address": "192.0.2.1"}, {"type": "InternalIP", "address": "10.0.0.1"}, {"type": "InternalIP", "address": "fd00::1"}]}`)
	if got := c.nodeAddresses(nil); got != nil {
		t.Errorf("without a node port: got %v, want no record", got)
	}
	services, _ := c.expose(clusterIP, "")
	checkRecord(t, "with a node port", c.nodeAddresses(services),
		`cluster: "east" addresses: ["10.0.0.1", "192.0.2.1", "fd00::1"] second_addresses {address: "fd00::1" primary: "10.0.0.1"}`)
}

// TestAddressQuota checks that a namespace's external addresses are limited, and that new ones displace no recorded ones.
func TestAddressQuota(t *testing.T) {
	c, services := newCachedCluster(t), map[string]*logv1.KubernetesService{}
	for _, name := range []string{"added", "recorded"} {
		s := &logv1.KubernetesService{Cluster: "east", Namespace: "shop", Name: name, Address: "10.96.0.1", Ports: []*logv1.KubernetesPort{{Port: 80}}}
		for i := range maxExternalEntries {
			s.ExternalAddresses = append(s.ExternalAddresses, &logv1.KubernetesAddress{Address: fmt.Sprintf("fd00::%x", i+1)})
		}
		services[state.KubernetesServiceKey(s)] = s
	}
	added, recorded := services["east/shop/added"], services["east/shop/recorded"]
	facts := &logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{proto.CloneOf(recorded)}}
	c.commit(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: facts}})
	problems := c.enforceQuota(c.st, c.v.Mesh(), services)
	if len(recorded.ExternalAddresses) != 512 || len(added.ExternalAddresses) != 488 || len(problems) != 1 || problems[0].namespace != "shop" || !strings.Contains(problems[0].text, "shop/added") {
		t.Errorf("got %d recorded and %d added addresses with the problems %q, want 512, 488 and one problem",
			len(recorded.ExternalAddresses), len(added.ExternalAddresses), problems)
	}
}
