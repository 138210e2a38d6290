package agent

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/xds"
)

var (
	// ErrNotEnrolled is returned when a data directory contains no instance.
	ErrNotEnrolled = errors.New("not enrolled")
	// ErrRunning is returned when another agent is using the data directory.
	ErrRunning = errors.New("a running agent is using this data directory")
)

// The instance type holds the registration and certificates of an enrolled instance. A value must not be
// modified after it has been shared.
type instance struct {
	record
	nodeclient.Certificates
}

// The record type holds the instance's registration, as stored in agent.json. It contains no secrets.
type record struct {
	Instance      string `json:"instance"`      // 32 hex digits; part of the node certificate
	Workload      string `json:"workload"`      // namespace/name, such as "shop/web"
	TrustDomain   string `json:"trustDomain"`   // the mesh's trust domain
	EgressAddress string `json:"egressAddress"` // address of Envoy's outbound listeners
	nodeclient.ServerList
	Token string `json:"token"` // ID of the last redeemed join token
	placement
	// Requested is a placement (the instance's addresses, zone and related settings) that the agent has asked
	// the servers to register. The field is cleared when a response arrives. If the response is lost, the
	// servers may or may not have registered the placement, so the field tells the agent to send a
	// registration again.
	Requested *placement `json:"asked,omitempty"`
}

// placement describes where an instance runs and how peers reach it.
type placement struct {
	Address     string `json:"address"`     // address that Envoy listens on
	BindAddress bool   `json:"bindAddress"` // Address was set explicitly and is the agent's source address
	DialAddress string `json:"dialAddress"` // address that peers dial; empty means Address
	Zone        string `json:"zone"`        // empty if unknown
	Weight      uint32 `json:"weight"`      // relative load balancing weight; 0 means 100
	Intercepts  bool   `json:"intercepts"`  // the agent redirects connections through Envoy
	Proxyless   bool   `json:"proxyless"`   // the application has no proxy
}

func (r record) subject() nodeclient.Subject {
	return nodeclient.Subject{TrustDomain: r.TrustDomain, Workload: r.Workload, Instance: r.Instance}
}

// bindAddress returns the source address for connections to servers, or "" to let the kernel choose. It
// returns "" if no address was configured, or if the configured address is not currently assigned to this
// host.
func (r record) bindAddress() string {
	if r.BindAddress && isLocal(r.Address) {
		return r.Address
	}
	return ""
}

// clientTLS returns the TLS configuration for the instance's connections to servers.
func (in *instance) clientTLS(now func() time.Time) (*tls.Config, error) {
	config, err := identity.ClientConfig(identity.Trust{
		TrustDomain: in.TrustDomain,
		Roots:       func() []*x509.Certificate { return in.Roots },
		Certificate: func() (*tls.Certificate, error) { return in.Node.TLS(), nil },
		Now:         now,
	})
	if err != nil {
		return nil, err
	}
	config.ServerName = xds.ServerName // servers rate-limit this connection like a proxy's
	return config, nil
}

// dir is the path of an agent's data directory.
type dir string

func (d dir) record() string    { return d.file("agent.json") }
func (d dir) enrolling() string { return d.file("enrolling.json") }
func (d dir) node() string      { return d.file("node.pem") }
func (d dir) svid() string      { return d.file("svid.pem") }
func (d dir) roots() string     { return d.file("roots.pem") }
func (d dir) bootstrap() string { return d.file(bootstrapFile) }
func (d dir) accepted() string  { return d.file("accepted.xds") }
func (d dir) trust() string     { return d.file("trust.json") }
func (d dir) reserve() string   { return d.file("reserve") }
func (d dir) lockFile() string  { return d.file("lock") }

// interception returns the path of the file that stores the most recently loaded interception rules.
func (d dir) interception() string { return d.file("interception.json") }

// externalAddresses returns the path of the file with the addresses of external services' hosts.
func (d dir) externalAddresses() string { return d.file("external-addresses.json") }

// unreported returns the path of the file that stores the traffic counts that a stopped agent could not report.
func (d dir) unreported() string { return d.file("unreported.json") }

func (d dir) file(name string) string { return filepath.Join(string(d), name) }

// The create method creates the data directory if it does not exist. It leaves the mode of an existing
// directory unchanged, because a directory such as /var/lib may have other uses. Other users still cannot
// read the agent's files, because each file has mode 0600.
func (d dir) create() error { return privatefile.MakeDir(string(d)) }

// lock locks the directory until the returned Closer is closed or the process exits. It returns ErrRunning if
// another process holds the lock.
func (d dir) lock() (io.Closer, error) {
	lock, err := files.OS{}.Lock(d.lockFile())
	if errors.Is(err, syscall.EROFS) {
		lock, err = lockReadOnly(d.lockFile())
	}
	if errors.Is(err, files.ErrLocked) {
		return nil, fmt.Errorf("%s: %w", d, ErrRunning)
	}
	return lock, settingError("data-dir", err, dataDirFix)
}

// lockReadOnly is like files.OS.Lock, but locks an existing file on a read-only file system.
func lockReadOnly(path string) (io.Closer, error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, &fs.PathError{Op: "create", Path: path, Err: syscall.EROFS}
	}
	if err != nil {
		return nil, err
	}
	if err = syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); errors.Is(err, syscall.EWOULDBLOCK) {
		err = files.ErrLocked
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// load reads the instance from disk. It returns ErrNotEnrolled if no instance has been saved.
func (d dir) load() (*instance, error) {
	raw, err := os.ReadFile(d.record())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s: %w", d, ErrNotEnrolled)
	}
	if err != nil {
		return nil, err
	}
	in := &instance{}
	if err := json.Unmarshal(raw, &in.record); err != nil {
		return nil, fmt.Errorf("%s: %w", d.record(), err)
	}
	if in.Node, err = identity.LoadKeyPair(d.node()); err != nil {
		return nil, err
	}
	if in.SVID, err = identity.LoadKeyPair(d.svid()); err != nil {
		return nil, err
	}
	if raw, err = os.ReadFile(d.roots()); err != nil {
		return nil, err
	}
	if in.Roots, err = identity.ParsePEM(raw); err != nil {
		return nil, fmt.Errorf("%s: %w", d.roots(), err)
	}
	if uri, err := identity.URI(in.Node.Leaf()); err != nil || uri != identity.NodeID(in.TrustDomain, in.Instance) {
		return nil, fmt.Errorf("%s and %s belong to different instances", d.record(), d.node())
	}
	return in, nil
}

// clear removes the instance's files, starting with agent.json.
func (d dir) clear() error {
	var errs []error
	for _, f := range []string{
		d.record(), d.enrolling(), d.svid(), d.node(), d.roots(), d.bootstrap(), d.trust(), d.reserve(), d.unreported(),
		d.accepted(), d.accepted() + files.UnfinishedSuffix, d.externalAddresses(),
	} {
		errs = append(errs, removeIfExists(f))
	}
	return errors.Join(errs...)
}

func removeIfExists(path string) error {
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
