package logins

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// fileHeader starts each session file, and contains the format number. The sealed Session message follows.
const fileHeader = "ztmesh session 1\n"

// An entry is a session with its schedule. The message of a stored entry is immutable.
type entry struct {
	*edgev1.Session
	id, userKey string
	change      uint64    // the number of the store's last change to the message
	due         time.Time // the time of the next recheck; zero after a restart
	failures    int       // consecutive rechecks without a result
	suspicion   suspicion
	endedAt     time.Time // when the server noticed that the session has ended
	// waitingSince is when the provider rejected the refresh token, if the session waits for a server or a login.
	waitingSince time.Time
	rejection    error // the error that began the wait
}

// sessionStore keeps the sessions in memory, and each one in a file that is named after its ID.
type sessionStore struct {
	cfg      Config
	run      string // see edgev1.SessionPosition
	loading  sync.Once
	logLimit *rate.Limiter
	files    [64]sync.Mutex // each one serializes the changes to some of the sessions; taken before mu

	mu      sync.Mutex // guards the fields below
	changes uint64
	entries map[string]entry
	byUser  map[string][]string // session IDs by user key
	counts  map[string]int      // by gateway
}

// newSessionStore returns a store in a subdirectory of cfg.Dir, or in cfg.Dir itself if the name is empty.
func newSessionStore(cfg Config, name string) *sessionStore {
	cfg.Dir = filepath.Join(cfg.Dir, name)
	return &sessionStore{
		cfg: cfg, run: rand.Text(), logLimit: rate.NewLimiter(rate.Every(time.Minute), 3),
		entries: map[string]entry{}, byUser: map[string][]string{}, counts: map[string]int{},
	}
}

func (s *sessionStore) warn(message string, err error) {
	if s.logLimit.Allow() {
		s.cfg.Logger.Error(message, "directory", s.cfg.Dir, "error", err)
	}
}

func sessionPurpose(id string) credentials.Purpose { return credentials.NewPurpose("session", id) }

// load reads the files, the first time that it is called with a state whose key can decrypt them. It reports
// whether the state has such a key.
func (s *sessionStore) load(st *state.State) bool {
	if _, err := s.cfg.Keyring.SealSecret(st, sessionPurpose(""), nil); err != nil {
		return false
	}
	s.loading.Do(func() {
		files, err := os.ReadDir(s.cfg.Dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			s.warn("the sessions are not loaded, so their logins are not rechecked", err)
		}
		for _, f := range slices.DeleteFunc(files, fs.DirEntry.IsDir) {
			session, err := s.read(st, f.Name())
			if err == nil {
				s.put(entry{Session: session, id: f.Name(), userKey: userKeyOf(session)}, true)
			} else if info, statErr := f.Info(); statErr == nil && s.cfg.Now().Sub(info.ModTime()) > longestLogin {
				s.removeFile(f.Name())
			} else {
				s.warn("a session is not loaded, so its login is not rechecked", err)
			}
		}
	})
	return true
}

func (s *sessionStore) read(st *state.State, id string) (*edgev1.Session, error) {
	raw, err := os.ReadFile(filepath.Join(s.cfg.Dir, id))
	if err != nil {
		return nil, err
	}
	sealed, ok := bytes.CutPrefix(raw, []byte(fileHeader))
	if !ok {
		return nil, errors.New("file " + id + " is damaged or has a newer format")
	}
	return s.open(st, id, sealed)
}

func (s *sessionStore) open(st *state.State, id string, sealed []byte) (*edgev1.Session, error) {
	raw, err := s.cfg.Keyring.OpenSecret(st, sessionPurpose(id), sealed)
	if err != nil {
		return nil, err
	}
	session := &edgev1.Session{}
	return session, proto.Unmarshal(raw, session)
}

func (s *sessionStore) seal(st *state.State, e entry) ([]byte, error) {
	raw, err := proto.Marshal(e.Session)
	if err != nil {
		return nil, err
	}
	return s.cfg.Keyring.SealSecret(st, sessionPurpose(e.id), raw)
}

func (s *sessionStore) write(st *state.State, e entry) error {
	sealed, err := s.seal(st, e)
	if err != nil {
		return err
	}
	if err := privatefile.MakeDir(s.cfg.Dir); err != nil {
		return err
	}
	return privatefile.Write(filepath.Join(s.cfg.Dir, e.id), append([]byte(fileHeader), sealed...))
}

func (s *sessionStore) removeFile(id string) {
	if err := os.Remove(filepath.Join(s.cfg.Dir, id)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.warn("an obsolete session is not removed", err)
	}
}

// update calls change with a copy of an entry, whose message is nil if the session is unknown. If the message is nil
// afterward, the session is removed. Otherwise the copy replaces the entry, and also the file if change returns true.
//
// A failure to write does not fail a login. The server can recheck the session until it restarts.
func (s *sessionStore) update(st *state.State, id string, change func(*entry) (write bool)) {
	lock := &s.files[(int(id[0])*31+int(id[len(id)-1]))%len(s.files)]
	lock.Lock()
	defer lock.Unlock()
	old, known := s.get(id)
	e := old
	e.id, e.Session = id, proto.CloneOf(old.Session)
	switch write := change(&e); {
	case e.Session != nil:
		e.userKey = userKeyOf(e.Session)
		if s.put(e, !proto.Equal(old.Session, e.Session)); !write {
			return
		}
		if err := s.write(st, e); err != nil {
			s.warn("a session is not saved, so its login will not be rechecked after a restart", err)
		}
	case known:
		s.delete(old)
		s.removeFile(id)
	}
}

func (s *sessionStore) get(id string) (entry, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e, ok := s.entries[id]
	return e, ok
}

func (s *sessionStore) put(e entry, changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if changed {
		s.changes++
		e.change = s.changes
	}
	if _, known := s.entries[e.id]; !known {
		s.counts[e.GetGateway()]++
		s.byUser[e.userKey] = append(s.byUser[e.userKey], e.id)
	}
	s.entries[e.id] = e
}

func (s *sessionStore) delete(e entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.entries, e.id)
	if s.counts[e.GetGateway()]--; s.counts[e.GetGateway()] == 0 {
		delete(s.counts, e.GetGateway())
	}
	if s.byUser[e.userKey] = slices.DeleteFunc(s.byUser[e.userKey], func(id string) bool { return id == e.id }); len(s.byUser[e.userKey]) == 0 {
		delete(s.byUser, e.userKey)
	}
}

// usage returns the number of a gateway's sessions, and the sessions of one of its users.
func (s *sessionStore) usage(gateway, userKey string) (total int, own []entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range s.byUser[userKey] {
		own = append(own, s.entries[id])
	}
	return s.counts[gateway], own
}

// where returns the entries for which a function returns true. The function must be fast.
func (s *sessionStore) where(selected func(entry) bool) (out []entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for e := range maps.Values(s.entries) {
		if selected(e) {
			out = append(out, e)
		}
	}
	return out
}

// changedAfter returns up to limit entries whose messages have changed since a position, and the position that follows them.
func (s *sessionStore) changedAfter(after *edgev1.SessionPosition, limit int) (changed []entry, next *edgev1.SessionPosition, more bool) {
	s.mu.Lock()
	next = &edgev1.SessionPosition{Run: s.run, Change: s.changes}
	s.mu.Unlock()
	if after.GetRun() != s.run {
		after = nil
	}
	if after.GetChange() == next.Change {
		return nil, next, false
	}
	changed = s.where(func(e entry) bool { return e.change > after.GetChange() })
	if len(changed) <= limit {
		return changed, next, false
	}
	slices.SortFunc(changed, func(a, b entry) int { return cmp.Compare(a.change, b.change) })
	next.Change = changed[limit-1].change
	return changed[:limit], next, true
}

func (s *sessionStore) size() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.entries)
}
