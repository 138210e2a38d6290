package locate

import (
	"encoding/json"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
)

// NoteMove determines which members have not learned this server's current address. Call it once, after the
// Raft log is open and before this server announces its address.
//
// Such a member may have moved too, and may be running without being able to find any other server. Its
// silence is therefore no evidence that it is dead. The list is stored on disk, because the Raft log no longer
// shows the move after the announcement.
func (l *Locator) NoteMove() {
	var unaware []string
	members := l.cfg.Members()
	if recorded := members[l.cfg.Self]; recorded != "" && recorded != l.cfg.Address && len(members) > 1 {
		l.cfg.Logger.Info("this server's address has changed", "address", l.cfg.Address, "recorded", recorded)
		delete(members, l.cfg.Self)
		unaware = slices.Sorted(maps.Keys(members))
		l.saveUnaware(unaware)
	} else if b, err := os.ReadFile(l.cfg.File); err == nil {
		_ = json.Unmarshal(b, &unaware) // a damaged file is treated as missing
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unaware = unaware
}

// updateUnaware drops the members that have been in contact with this server or have left the cluster.
func (l *Locator) updateUnaware() {
	members := l.cfg.Members()
	l.mu.Lock()
	before := len(l.unaware)
	l.unaware = slices.DeleteFunc(slices.Clone(l.unaware), func(id string) bool {
		_, isMember := members[id]
		return !isMember || !l.heard[id].IsZero()
	})
	unaware := l.unaware
	l.mu.Unlock()
	if len(unaware) != before {
		l.saveUnaware(unaware)
	}
}

func (l *Locator) saveUnaware(ids []string) {
	if err := datadir.WriteJSON(l.cfg.File, ids); err != nil {
		l.cfg.Logger.Warn("cannot save which servers have not learned this server's new address", "error", err)
	}
}

// unawareMembers returns the IDs of the members that have not learned of this server's move. The caller must
// not modify the result.
func (l *Locator) unawareMembers() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.unaware
}

// MaybeAlive returns the latest time at which a member may have been running without responding to Raft. It
// returns the zero time if there is no reason to assume so.
func (l *Locator) MaybeAlive(id string) time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	if slices.Contains(l.unaware, id) {
		return l.cfg.Now()
	}
	return l.heard[id]
}
