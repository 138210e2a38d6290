package main

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// kubernetesCluster is the name of the cluster in which the sidecars run.
const kubernetesCluster = "main"

// recordPods turns the enrolled sidecars into pods, and gives each of their workloads a Service with a ClusterIP. The
// server must be stopped. No Kubernetes API server is simulated, so recordPods appends the entries that a server
// would have written after watching one. Servers keep these records while they have no access to the cluster.
func (m *mesh) recordPods(ctx context.Context, w workload) error {
	var entries []*logv1.Entry
	var services []*logv1.KubernetesService
	for i := range w.services {
		if w.kind.of(i) != sidecars {
			continue
		}
		services = append(services, &logv1.KubernetesService{
			Cluster: kubernetesCluster, Namespace: w.namespace(i), Name: w.name(i), Domain: "cluster.local",
			Address: fmt.Sprintf("%d.%d.%d.%d", instanceNetwork, 96+i>>16, i>>8&0xff, i&0xff),
			Ports:   []*logv1.KubernetesPort{{Port: 80, Target: w.port(i)}}, Backends: []*logv1.KubernetesBackend{{Workload: w.ref(i)}},
		})
		for _, in := range m.fleet.Instances[i*w.proxies : (i+1)*w.proxies] {
			e, err := in.asPod(w.namespace(i), w.name(i))
			if err != nil {
				return err
			}
			entries = append(entries, e)
		}
	}
	if len(entries) == 0 {
		return nil
	}
	for part := range slices.Chunk(services, 1000) {
		facts := &logv1.KubernetesFacts{Cluster: kubernetesCluster, PutServices: part}
		entries = append(entries, &logv1.Entry{Who: "ztbench", Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: facts}})
	}
	return appendEntries(ctx, datadir.Dir(m.dataDir()), entries)
}

// asPod returns the entry that enrolls an instance again, with the same key, as a ready pod behind a Service.
func (i instance) asPod(namespace, service string) (*logv1.Entry, error) {
	pair, err := identity.ParseKeyPair([]byte(i.Pair))
	if err != nil {
		return nil, err
	}
	key, evidence := sha256.Sum256(pair.Chain[0].RawSubjectPublicKeyInfo), sha256.Sum256([]byte(i.ID))
	return &logv1.Entry{Who: "ztbench", Op: &logv1.Entry_Attest{Attest: &logv1.Attest{
		Evidence: &logv1.UsedEvidence{Id: evidence[:], Instance: i.ID, Until: timestamppb.New(time.Unix(0, 0))},
		Instance: &logv1.Instance{
			Id: i.ID, Workload: i.Workload, Address: i.Address, EgressAddress: "127.0.0.1", Agent: true,
			KeyHash: key[:], RenewedKeyHash: key[:], Attestation: "kubernetes",
			Pod: &logv1.Pod{
				Cluster: kubernetesCluster, Namespace: namespace, ServiceAccount: service, Name: service + "-" + i.ID[:8], Uid: i.ID,
				Ready: true, Services: []string{service},
			},
		},
	}}}, nil
}

// appendEntries appends to the log of a stopped server that has no peers.
func appendEntries(ctx context.Context, dir datadir.Dir, entries []*logv1.Entry) error {
	var server datadir.ServerFile
	if err := readJSON(dir.IdentityFile(), &server); err != nil {
		return err
	}
	ring, err := datadir.OpenKeyring(ctx, "", dir)
	if err != nil {
		return err
	}
	keys, err := atrest.OpenDataKeys(dir.DataKeys(), trustDomain, server.ID, ring.Keys())
	if err != nil {
		return err
	}
	return dir.Bootstrap(ctx, time.Now, server.ID, keys, nil, entries...) // continues an existing log
}
