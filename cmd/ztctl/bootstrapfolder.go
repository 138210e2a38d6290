package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/xds"
)

// These constants name the files that "ztctl bootstrap" writes, each with mode 0600. Envoy does not read
// nodeFile or rootsFile. It reads copies of the same certificates, in its own format, from xds.NodeFile and
// xds.ControlBundleFile.
const (
	bootstrapFile = "bootstrap.json"
	nodeFile      = "node.pem" // key and certificate, used for renewals
	rootsFile     = "roots.pem"
	instanceFile  = "instance.json"
	pendingFile   = "enrolling.json" // exists only during enrollment
)

// The instance type is the content of instance.json, which describes how the instance is registered. The file
// is written last, so its presence shows that the directory is complete.
type instance struct {
	Instance      string `json:"instance"`
	Workload      string `json:"workload"`
	TrustDomain   string `json:"trustDomain"`
	Address       string `json:"address"`
	EgressAddress string `json:"egressAddress"`
	BindAddress   bool   `json:"bindAddress"`
	PublicRoots   string `json:"publicRoots,omitempty"` // path of the host's public CA bundle at enrollment
	SPIRESocket   string `json:"spireSocket,omitempty"`
	AdminSocket   string `json:"adminSocket"`
	nodeclient.ServerList
	Zone   string `json:"zone,omitempty"`
	Weight uint32 `json:"weight,omitempty"` // load balancing weight; 0 means the default of 100

	EnvoyMemory uint32 `json:"envoyMemory,omitempty"` // limit of Envoy's heap in MiB; 0 means defaultEnvoyMemory
}

// defaultEnvoyMemory is in MiB. The command cannot derive the limit, because it does not know where Envoy will run.
const defaultEnvoyMemory = 2048

func (in instance) subject() nodeclient.Subject {
	return nodeclient.Subject{TrustDomain: in.TrustDomain, Workload: in.Workload, Instance: in.Instance}
}

// write writes all of the instance's files to dir.
func (in instance) write(dir string, certificates nodeclient.Certificates) error {
	bootstrap, err := xds.Bootstrap(xds.BootstrapConfig{
		TrustDomain: in.TrustDomain, Workload: in.Workload, Servers: in.Sorted(), NearServers: in.Near, AdminSocket: in.AdminSocket,
		Instance: xds.Instance{
			ID: in.Instance, Address: in.Address, Egress: in.EgressAddress, Secrets: xds.FromADS,
			Features: xds.Features{InternalListeners: true, SPIRE: in.SPIRESocket != "", CountsTraffic: true, IsolatesStreams: true},
		},
		NodeDir: dir, BindAddress: in.BindAddress, PublicRoots: in.PublicRoots, SPIRESocket: in.SPIRESocket,
		MaxHeap: uint64(cmp.Or(in.EnvoyMemory, defaultEnvoyMemory)) << 20,
	})
	if err != nil {
		return err
	}
	roots := identity.EncodePEM(certificates.Roots)
	bundle, err := xds.File(xds.ControlBundle(in.TrustDomain, roots))
	if err != nil {
		return err
	}
	asJSON, err := json.MarshalIndent(in, "", "  ")
	if err != nil {
		return err
	}
	for _, f := range []struct {
		name    string
		content []byte
	}{
		{rootsFile, roots},
		{xds.ControlBundleFile, bundle},
		{bootstrapFile, bootstrap},
	} {
		if err := replaceChanged(filepath.Join(dir, f.name), f.content); err != nil {
			return err
		}
	}
	if err := certificates.Node.Save(filepath.Join(dir, nodeFile)); err != nil {
		return err
	}
	if err := writeNode(dir, certificates.Node); err != nil {
		return err
	}
	return replaceChanged(filepath.Join(dir, instanceFile), append(asJSON, '\n'))
}

// writeNode writes the node certificate and its key to the single file that Envoy watches.
func writeNode(dir string, pair *identity.KeyPair) error {
	key, err := pair.Key.PEM()
	if err != nil {
		return err
	}
	file, err := xds.File(xds.Node(identity.EncodePEM(pair.Chain), key.Reveal()))
	if err != nil {
		return err
	}
	return replaceChanged(filepath.Join(dir, xds.NodeFile), file)
}

// loadInstance reads the instance and its certificates from a directory created by instance.write.
func loadInstance(dir string) (in instance, certificates nodeclient.Certificates, err error) {
	raw, err := os.ReadFile(filepath.Join(dir, instanceFile))
	if errors.Is(err, fs.ErrNotExist) {
		return in, certificates, withHint(fmt.Errorf("%s does not contain an enrolled instance", dir), "enroll an instance first; see \"ztctl bootstrap --help\"")
	}
	if err != nil {
		return in, certificates, err
	}
	if err := json.Unmarshal(raw, &in); err != nil {
		return in, certificates, fmt.Errorf("%s: %w", filepath.Join(dir, instanceFile), err)
	}
	if certificates.Node, err = identity.LoadKeyPair(filepath.Join(dir, nodeFile)); err != nil {
		return in, certificates, err
	}
	if raw, err = os.ReadFile(filepath.Join(dir, rootsFile)); err != nil {
		return in, certificates, err
	}
	certificates.Roots, err = identity.ParsePEM(raw)
	return in, certificates, err
}
