package controlplane

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/api"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/journal"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// checkJournal verifies this server's issuance journal against its anchor, which is the journal head recorded
// in the Raft log. The check runs whenever the anchor may have changed. If lines before the anchor were
// removed or rewritten, the server stops signing certificates until an admin accepts the loss of those lines.
//
// checkJournal also deletes the journal segments that the cluster has approved for deletion.
func (s *Server) checkJournal(st *state.State, changed state.Changes) error {
	anchor, ok := st.Anchor(s.self.ID)
	if !changed.Journals || !ok {
		return nil
	}
	if err := s.checkAnchor(anchor); err == nil {
		if err := s.self.Journal.Remove(anchor.GetLetGo()); err != nil {
			return fmt.Errorf("issuance journal: %w", err)
		}
	}
	if anchor.GetAccepted() {
		select {
		case s.journalAccepted <- struct{}{}:
		default:
		}
	}
	return nil
}

// checkAnchor checks that the issuance journal contains the line that the given anchor refers to. A nil
// anchor represents an empty journal. The server does not sign certificates while the check fails.
func (s *Server) checkAnchor(anchor *logv1.JournalAnchor) error {
	err := s.self.Journal.LeadsThrough(identity.Head{Lines: anchor.GetLines(), Hash: anchor.GetHash()})
	if errors.Is(err, journal.ErrRemoved) || err == nil && s.self.Journal.Removed().Lines > anchor.GetLetGo() {
		err = errAnchorBehind
	}
	if err != nil {
		err = fmt.Errorf("this server has stopped signing, because its issuance journal no longer "+
			"matches the hash that was recorded in the Raft log at %v: %w", anchor.GetWhen().AsTime(), err)
	}
	previous := s.self.Journal.Refused()
	s.self.Journal.Refuse(err)
	switch {
	case err != nil && previous == nil:
		s.cfg.Logger.Error("issuance journal refused; find out who changed it, then accept that, or remove this server and join it again", "error", err)
	case err == nil && previous != nil:
		s.cfg.Logger.Info("issuance journal accepted; this server signs again")
	}
	return err
}

// errAnchorBehind is returned if the issuance journal is missing more of its oldest lines than the Raft log
// has approved for deletion. The error can be temporary, because this server may not yet have applied the log
// entry that approves the deletion.
var errAnchorBehind = errors.New("lines were removed from the issuance journal, but this server's copy of the Raft log has no approval for their removal")

// anchorJournal periodically records the head of the issuance journal in the Raft log, if the head has
// changed. A head that is recorded in this way is called an anchor.
func (s *Server) anchorJournal(ctx context.Context, apiServer *api.Server, raft *store.Store) error {
	tick := time.NewTicker(s.cfg.AnchorEvery)
	defer tick.Stop()
	for {
		if err := s.anchorOnce(ctx, apiServer, raft); err != nil && ctx.Err() == nil {
			s.cfg.Logger.Debug("issuance journal not anchored", "error", err)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		case <-s.journalAccepted:
		}
	}
}

func (s *Server) anchorOnce(ctx context.Context, apiServer *api.Server, raft *store.Store) error {
	head, err := s.self.Journal.Durable()
	if err != nil || head.Lines == 0 {
		return err
	}
	a, _ := raft.State().Anchor(s.self.ID)
	// Delete only the lines that precede the last anchor, which is a journal hash recorded in the Raft log.
	// The remaining journal then starts from a known hash.
	keep := s.cfg.Issuance.withDefaults()
	letGo := min(s.self.Journal.Removable(keep.MaxBytes, keep.MaxAge, s.cfg.Now()), a.GetLines())
	if a.GetLines() == head.Lines && a.GetHash() == head.Hash && letGo <= a.GetLetGo() && !a.GetAccepted() {
		return nil
	}
	// Propose a new anchor only if the journal still contains the line that the previous anchor refers to, or
	// if an admin has accepted that journal lines are missing. The state machine would reject the new anchor
	// in any other case.
	cut := s.checkAnchor(a)
	if cut != nil && !a.GetAccepted() {
		return cut
	}
	req := &ztv1.AnchorJournalRequest{Lines: head.Lines, Hash: head.Hash, AfterLines: a.GetLines(), AfterHash: a.GetHash(), LetGo: letGo}
	if cut != nil {
		req.Accept, req.LetGo = true, s.self.Journal.Removed().Lines
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	return apiServer.AnchorSelf(ctx, req)
}
