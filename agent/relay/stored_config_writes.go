package relay

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// maxGarbage sets the compaction threshold, in bytes. The store rewrites its file when the file is larger
	// than twice the size of the live records plus maxGarbage.
	maxGarbage = 1 << 20
	// notStored is a placeholder resource version. The relay reports it to the server in place of Envoy's
	// version of a resource that the store lacks. The placeholder matches no real version, so the server
	// resends the resource and the relay can store it.
	notStored = "not-stored"
)

// entry is a resource that Envoy has accepted.
type entry struct {
	*discoveryv3.Resource
	stream uint64 // last stream on which Envoy had this version; guarded by store.writing
	order  uint64 // the value of store.accepted when the resource was stored
}

// store holds the configuration that Envoy has accepted, both in memory and in a file.
type store struct {
	path     string
	system   files.System
	log      *slog.Logger
	now      func() time.Time
	lifetime func() time.Duration
	changed  *broadcast.Signal

	writing  sync.Mutex   // held during a change, which is applied to disk first and then to memory
	file     *recordFile  // nil if the file could not be written
	mayExist bool         // file is nil, but an outdated file may still be on disk
	stored   confirmation // the last confirmation in the file
	closed   bool

	mu           sync.RWMutex // guards the following fields for readers that do not hold the writing mutex
	types        map[string]map[string]*entry
	accepted     uint64 // counts the stored resources
	confirmation confirmation
	failure      error // why the last write failed, or nil
	failingSince time.Time
}

// The open method loads the store from its file. An unusable file is replaced with an empty store. A file on a
// read-only file system is unusable, because an earlier run may have accepted changes that the file lacks.
func (s *store) open(instance string) {
	s.writing.Lock()
	defer s.writing.Unlock()
	err := s.load(instance)
	if err == nil {
		s.stored = s.confirmation
		return
	}
	if !errors.Is(err, fs.ErrNotExist) {
		s.log.Error("the stored configuration of the Envoy is not used; until a server can be reached, the Envoy starts without listeners",
			"file", s.path, "error", err)
	}
	s.mu.Lock()
	s.types, s.confirmation = map[string]map[string]*entry{}, confirmation{Instance: instance}
	s.mu.Unlock()
	s.mayExist = true
	s.rewrite()
}

func (s *store) load(instance string) (err error) {
	s.types = map[string]map[string]*entry{}
	s.file, err = openRecords(s.system, s.path, func(kind byte, body []byte) error {
		switch kind {
		case confirmationRecord:
			s.confirmation = confirmation{}
			return json.Unmarshal(body, &s.confirmation)
		case changeRecord, compressedRecord:
			change, err := decodeChange(kind, body)
			if err != nil {
				return err
			}
			s.apply(0, change)
			return nil
		}
		return fmt.Errorf("unknown record kind %q", kind)
	})
	if err == nil && s.confirmation.Instance != instance {
		err = errors.Join(fmt.Errorf("the file belongs to instance %q", s.confirmation.Instance), s.file.file.Close())
		s.file = nil
	}
	return err
}

// rewrite replaces the file with a compacted copy. The caller must hold s.writing.
func (s *store) rewrite() {
	next, renamed, err := replaceRecords(s.system, s.path, func(add func(byte, []byte) error) error {
		body, err := json.Marshal(s.confirmation)
		if err != nil {
			return err
		}
		if err := add(confirmationRecord, body); err != nil {
			return err
		}
		for typeURL := range s.types {
			for some := range slices.Chunk(s.all(typeURL), perRecord) {
				kind, body, err := encodeChange(&discoveryv3.DeltaDiscoveryResponse{TypeUrl: typeURL, Resources: some}, true)
				if err != nil {
					return err
				}
				if err := add(kind, body); err != nil {
					return err
				}
			}
		}
		return nil
	})
	s.report(err)
	if !renamed {
		return
	}
	if s.file != nil {
		_ = s.file.file.Close() // the old file has been replaced
	}
	s.file, s.mayExist, s.stored = next, next == nil, s.confirmation
}

// report records the result of a write, and logs the first of a series of failures.
func (s *store) report(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil && s.failure == nil {
		s.failingSince = s.now()
		s.log.Error("the configuration of the Envoy is not stored; check the disk", "file", s.path, "error", err)
	}
	s.failure = err
}

// rejectsWrites reports whether err means that the file system is intact but does not accept changes.
func rejectsWrites(err error) bool {
	return files.IsFull(err) || errors.Is(err, syscall.EROFS) || errors.Is(err, fs.ErrPermission)
}

// The append method writes a record to the store's file and syncs it to disk. The caller must hold s.writing.
//
// If a change cannot be written, the file holds an outdated configuration, so the method deletes it. Without the
// file, a proxy that starts while no server is reachable gets no listeners, which is safer than enforcing an
// outdated policy. If the file system rejects even the deletion, the method succeeds anyway, because the proxy
// must keep receiving updates. The outdated file then expires, because it gets no further confirmations.
// Until it does, a proxy that restarts with a writable disk and no reachable server can still start from that file.
func (s *store) append(kind byte, body []byte) error {
	if s.closed {
		return fs.ErrClosed
	}
	if s.file != nil {
		err := s.file.append(kind, body)
		s.report(err)
		if err == nil {
			if kind == confirmationRecord {
				s.stored = s.confirmation
			}
			return nil
		}
		if kind == confirmationRecord && files.IsFull(err) && s.file.file.Truncate(s.file.size) == nil {
			return nil // the configuration in the file is still current and merely expires earlier
		}
		_ = s.file.file.Close() // the file's content is unknown anyway
		s.file, s.mayExist = nil, true
	}
	if !s.mayExist {
		return nil
	}
	err := s.system.Remove(s.path)
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		err = s.system.SyncDir(filepath.Dir(s.path))
	}
	if rejectsWrites(err) {
		return nil
	}
	if err != nil {
		return err
	}
	s.mayExist = false
	return nil
}

// write persists a change and then applies it in memory. The caller must hold s.writing.
func (s *store) write(stream uint64, change *discoveryv3.DeltaDiscoveryResponse) error {
	if len(change.Resources)+len(change.RemovedResources) == 0 {
		return nil
	}
	kind, body, err := encodeChange(change, s.file != nil && !s.file.old)
	if err != nil {
		return err
	}
	if err := s.append(kind, body); err != nil {
		return err
	}
	retired := s.retiresKey(change)
	s.apply(stream, change)
	if retired {
		s.rewrite() // an earlier record still contains the key
	}
	s.changed.Send()
	return nil
}

// apply applies a change in memory. It processes removals before additions.
func (s *store) apply(stream uint64, change *discoveryv3.DeltaDiscoveryResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()
	byName := s.types[change.TypeUrl]
	if byName == nil {
		byName = map[string]*entry{}
		s.types[change.TypeUrl] = byName
	}
	for _, name := range change.RemovedResources {
		delete(byName, name)
	}
	for _, r := range change.Resources {
		s.accepted++
		byName[r.Name] = &entry{r, stream, s.accepted}
	}
}

// sortByAcceptance sorts stored resources of one type in the order in which Envoy has accepted them.
func (s *store) sortByAcceptance(typeURL string, resources []*discoveryv3.Resource) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	order := func(r *discoveryv3.Resource) uint64 {
		if e := s.types[typeURL][r.Name]; e != nil {
			return e.order
		}
		return 0
	}
	slices.SortFunc(resources, func(a, b *discoveryv3.Resource) int { return cmp.Compare(order(a), order(b)) })
}

// The accept method stores a response that Envoy has ACKed. The caller sets the complete parameter if Envoy
// has received all current resources of the response's type. The method then also removes the stored
// resources of that type that Envoy has not ACKed on the given stream, because they are stale.
func (s *store) accept(stream uint64, m *discoveryv3.DeltaDiscoveryResponse, complete bool) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	byName := s.types[m.TypeUrl]
	change := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: m.TypeUrl}
	for _, r := range m.Resources {
		if e := byName[r.Name]; e != nil && e.Version == r.Version {
			e.stream = stream
		} else if hasNoKey(m.TypeUrl, r) || isPublicCertificate(m.TypeUrl, r.Name) {
			change.Resources = append(change.Resources, r)
		}
	}
	for _, name := range m.RemovedResources {
		if byName[name] != nil && !xds.IsSharedManager(name) { // Envoy keeps a manager until it unsubscribes
			change.RemovedResources = append(change.RemovedResources, name)
		}
	}
	if complete {
		change.RemovedResources = append(change.RemovedResources, s.others(stream, m.TypeUrl)...)
	}
	return s.write(stream, change)
}

// hasNoKey reports whether a resource is free of private keys and credentials, and is therefore safe to store
// on disk. It returns true for every xDS resource type except secrets. For a secret, it returns true only if
// the secret is a validation context, such as the root certificates for verifying peers.
func hasNoKey(typeURL string, r *discoveryv3.Resource) bool {
	if typeURL != xds.SecretType {
		return true
	}
	var secret tlsv3.Secret
	return proto.Unmarshal(r.GetResource().GetValue(), &secret) == nil && secret.GetValidationContext() != nil
}

// isPublicCertificate reports whether a resource is a certificate that a gateway presents to clients outside the mesh.
// Its key is stored, because the agent cannot create another one when the gateway restarts without servers.
func isPublicCertificate(typeURL, name string) bool {
	return typeURL == xds.SecretType && strings.HasPrefix(name, xds.PublicSecretPrefix)
}

// retiresKey reports whether a change replaces or removes a stored private key. The caller must hold s.writing.
func (s *store) retiresKey(change *discoveryv3.DeltaDiscoveryResponse) bool {
	stored := func(name string) bool {
		return isPublicCertificate(change.TypeUrl, name) && s.types[change.TypeUrl][name] != nil
	}
	return slices.ContainsFunc(change.RemovedResources, stored) ||
		slices.ContainsFunc(change.Resources, func(r *discoveryv3.Resource) bool { return stored(r.Name) })
}

// The others method returns the names of stored resources that Envoy has not acknowledged on the given
// stream. The caller must hold s.writing.
func (s *store) others(stream uint64, typeURL string) (names []string) {
	for name, e := range s.types[typeURL] {
		if e.stream != stream {
			names = append(names, name)
		}
	}
	return names
}

// The resume method reconciles the store with a reconnecting proxy, for one resource type. The versions map
// lists the resources that the proxy has. The method removes any other resources of that type from the store.
// If the store lacks a version that the proxy has, the method changes that map entry to a placeholder, so
// that the server resends the resource. The resend result reports whether the method changed the map.
func (s *store) resume(stream uint64, typeURL string, versions map[string]string) (resend bool, err error) {
	s.writing.Lock()
	defer s.writing.Unlock()
	byName := s.types[typeURL]
	for name, version := range versions {
		e := byName[name]
		if e != nil {
			e.stream = stream
		}
		if e == nil || e.Version != version {
			versions[name], resend = notStored, true
		}
	}
	return resend, s.write(stream, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: typeURL, RemovedResources: s.others(stream, typeURL)})
}

// remove deletes resources that Envoy has unsubscribed from.
func (s *store) remove(typeURL string, names []string) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	change := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: typeURL}
	for _, name := range names {
		if s.types[typeURL][name] != nil {
			change.RemovedResources = append(change.RemovedResources, name)
		}
	}
	return s.write(0, change)
}

// The clean method removes stored resources that Envoy has not requested on the given stream. Call it only
// after Envoy has received its complete configuration on that stream.
func (s *store) clean(stream uint64) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	for typeURL := range s.types {
		if err := s.write(stream, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: typeURL, RemovedResources: s.others(stream, typeURL)}); err != nil {
			return err
		}
	}
	return nil
}

// retry repeats a failed write.
func (s *store) retry() error {
	s.writing.Lock()
	defer s.writing.Unlock()
	if s.failure == nil {
		return nil
	}
	return s.setConfirmation(s.confirmation)
}

// get returns a resource, or nil.
func (s *store) get(typeURL, name string) *discoveryv3.Resource {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if e := s.types[typeURL][name]; e != nil {
		return e.Resource
	}
	return nil
}

// all returns all resources of a type.
func (s *store) all(typeURL string) []*discoveryv3.Resource {
	s.mu.RLock()
	defer s.mu.RUnlock()
	out := make([]*discoveryv3.Resource, 0, len(s.types[typeURL]))
	for _, e := range s.types[typeURL] {
		out = append(out, e.Resource)
	}
	return out
}

// close closes the file. Later changes are rejected.
func (s *store) close() {
	s.writing.Lock()
	defer s.writing.Unlock()
	s.closed = true
	if s.file != nil {
		_ = s.file.file.Close() // every record is already synced
	}
}
