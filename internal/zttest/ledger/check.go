package ledger

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// clusterState holds the state that the cluster reports while the ledger is being checked.
type clusterState struct {
	history   []*ztv1.Revision // the revisions since the last check, newest first
	documents map[string]*ztv1.StoredDocument
	admins    map[string]bool
	instances map[string]bool
}

// Check compares the cluster's state with all responses that the clients received, and returns an error that
// lists the differences. Clients must not write during the check. If the cluster has no quorum, Check retries
// until ctx is done.
func (l *Ledger) Check(ctx context.Context) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.counts.Checks++
	var now clusterState
	for at := l.clock; ; at++ {
		var err error
		if now, err = l.readCluster(ctx, ztv1.NewAdminServiceClient(l.ports[at%uint64(len(l.ports))].Admin)); err == nil {
			break
		}
		if status.Code(err) != codes.Unavailable || ctx.Err() != nil {
			return err
		}
		wait.Sleep(ctx, 20*time.Millisecond)
	}
	floor := l.newest // every write since the last check began after this revision
	errs := []error{
		l.checkHistory(now.history),
		l.checkWrites(floor),
		l.checkReads(),
		l.checkDocuments(now.documents),
		compareSets("admin", l.admins, now.admins),
		compareSets("instance", l.instances, now.instances),
	}
	// Drop the writes whose outcome is known, because they have just been checked. The ledger still remembers
	// their idempotency keys, so checkHistory can detect a write that later takes effect a second time.
	l.writes = slices.DeleteFunc(l.writes, func(w *Write) bool { return w.ended > 0 })
	l.reads = nil
	return errors.Join(errs...)
}

// readCluster reads the history since the last check, and all documents, admins and instances.
func (l *Ledger) readCluster(ctx context.Context, admin ztv1.AdminServiceClient) (now clusterState, err error) {
	for before := uint64(0); ; {
		resp, err := admin.ListRevisions(ctx, &ztv1.ListRevisionsRequest{PageSize: 1000, Before: before})
		if err != nil {
			return now, err
		}
		for _, r := range resp.Revisions {
			if before = r.Revision; before > l.newest {
				now.history = append(now.history, r)
			}
		}
		if len(resp.Revisions) == 0 || before <= l.newest {
			break
		}
	}
	now.documents = map[string]*ztv1.StoredDocument{}
	for token := ""; ; {
		resp, err := admin.ListDocuments(ctx, &ztv1.ListDocumentsRequest{Kind: "Workload", PageToken: token})
		if err != nil {
			return now, err
		}
		for _, d := range resp.Documents {
			m := d.GetDocument().GetMetadata()
			now.documents[m.GetNamespace()+"/"+m.GetName()] = d
		}
		if token = resp.NextPageToken; token == "" {
			break
		}
	}
	admins, err := admin.ListAdmins(ctx, &ztv1.ListAdminsRequest{})
	if err != nil {
		return now, err
	}
	now.admins, now.instances = map[string]bool{}, map[string]bool{}
	for _, a := range admins.Admins {
		now.admins[a.Name] = true
	}
	proxies, err := admin.GetStatus(ctx, &ztv1.GetStatusRequest{})
	for _, p := range proxies.GetProxies() {
		now.instances[p.Instance] = true
	}
	return now, err
}

// checkHistory checks the revisions that were created since the last check. Each revision must belong to a
// write that a client sent and that was not rejected. No write may appear twice. If a write was acknowledged,
// its revision number in the history must equal the number that the client received.
func (l *Ledger) checkHistory(history []*ztv1.Revision) error {
	var errs []error
	for _, r := range history {
		l.newest = max(l.newest, r.Revision)
		if r.Message == "" {
			continue // not written by this ledger
		}
		w, known := l.keys[r.Message]
		had, twice := l.revision[r.Message]
		l.revision[r.Message] = r.Revision
		switch {
		case !known:
			errs = append(errs, fmt.Errorf("revision %d has the key %q, which no client sent", r.Revision, r.Message))
		case twice:
			errs = append(errs, fmt.Errorf("write %s appears twice in the history, at revisions %d and %d", r.Message, had, r.Revision))
		case w.Refused:
			errs = append(errs, fmt.Errorf("write %s is in the history at revision %d, but all responses to it said that nothing was changed", r.Message, r.Revision))
		case w.Revision != 0 && w.Revision != r.Revision:
			errs = append(errs, fmt.Errorf("write %s was acknowledged at revision %d, but is in the history at revision %d", r.Message, w.Revision, r.Revision))
		}
	}
	return errors.Join(errs...)
}

// checkWrites checks that every acknowledged write is in the history, and that the order of revisions matches
// the real-time order of the writes.
func (l *Ledger) checkWrites(floor uint64) error {
	var errs []error
	var settled []*Write
	for _, w := range l.writes {
		if w.Revision == 0 {
			continue
		}
		settled = append(settled, w)
		if w.Revision <= floor {
			errs = append(errs, fmt.Errorf("write %s has revision %d, but revision %d existed before it began", w.Key, w.Revision, floor))
		}
		if _, ok := l.revision[w.Key]; !ok {
			errs = append(errs, fmt.Errorf("write %s was acknowledged at revision %d, but is missing from the history", w.Key, w.Revision))
		}
	}
	byEnd := slices.SortedFunc(slices.Values(settled), func(a, b *Write) int { return cmp.Compare(a.ended, b.ended) })
	slices.SortFunc(settled, func(a, b *Write) int { return cmp.Compare(a.began, b.began) })
	var highest *Write
	for _, w := range settled {
		for len(byEnd) > 0 && byEnd[0].ended < w.began {
			if highest == nil || byEnd[0].Revision > highest.Revision {
				highest = byEnd[0]
			}
			byEnd = byEnd[1:]
		}
		if highest != nil && highest.Revision >= w.Revision {
			errs = append(errs, fmt.Errorf("write %s has revision %d, but began after write %s was acknowledged at revision %d", w.Key, w.Revision, highest.Key, highest.Revision))
		}
	}
	return errors.Join(errs...)
}

// checkReads checks that reads are linearizable, which requires two things:
//   - A read is never stale. Its value is at least as new as every value that was acknowledged or read before
//     it began.
//   - A read never returns a value from a write that began after the read finished.
func (l *Ledger) checkReads() error {
	var errs []error
	type moment struct {
		value int
		ended uint64
	}
	known := map[string][]moment{}
	for _, w := range l.writes {
		if w.Revision != 0 {
			known[w.Document] = append(known[w.Document], moment{w.Value, w.ended})
		}
	}
	for name, w := range l.current { // including writes from before the last check
		known[name] = append(known[name], moment{w.Value, w.ended})
	}
	for _, r := range l.reads {
		known[r.document] = append(known[r.document], moment{r.value, r.ended})
	}
	reads := map[string][]read{}
	for _, r := range l.reads {
		reads[r.document] = append(reads[r.document], r)
		// Detect a read that returned a value from a later write. Each write stores its own logical start
		// time as its value. A value that is greater than the read's end time therefore comes from a write
		// that began after the read ended.
		if r.value != 0 && uint64(r.value) > r.ended {
			errs = append(errs, fmt.Errorf("a read of %s returned %d, but that value was written after the read", r.document, r.value))
		}
	}
	for document, all := range reads {
		moments := known[document]
		slices.SortFunc(moments, func(a, b moment) int { return cmp.Compare(a.ended, b.ended) })
		slices.SortFunc(all, func(a, b read) int { return cmp.Compare(a.began, b.began) })
		newest := 0
		for _, r := range all {
			for len(moments) > 0 && moments[0].ended < r.began {
				newest = max(newest, moments[0].value)
				moments = moments[1:]
			}
			if r.value < newest {
				errs = append(errs, fmt.Errorf("stale read: a read of %s returned %d, but %d was acknowledged or read before that read began", document, r.value, newest))
			}
		}
	}
	return errors.Join(errs...)
}

// checkDocuments checks that each document has the value and revision of its last acknowledged write.
func (l *Ledger) checkDocuments(there map[string]*ztv1.StoredDocument) error {
	var errs []error
	for name, w := range l.current {
		d := there[name]
		if d == nil {
			errs = append(errs, fmt.Errorf("document %s is missing, but write %s was acknowledged at revision %d", name, w.Key, w.Revision))
			continue
		}
		if value, err := valueOf(d.Document); err != nil || value != w.Value || d.Revision != w.Revision {
			errs = append(errs, fmt.Errorf("document %s has value %d at revision %d (%v), want value %d at revision %d from write %s", name, value, d.Revision, err, w.Value, w.Revision, w.Key))
		}
	}
	return errors.Join(errs...)
}

// compareSets compares two sets of names: the names that should exist according to the acknowledged calls,
// and the names that actually exist in the cluster. It returns an error for each mismatch.
func compareSets(what string, want, there map[string]bool) error {
	var errs []error
	for name, is := range want {
		if there[name] != is {
			errs = append(errs, fmt.Errorf("%s %s: exists = %v, want %v according to the last acknowledged call", what, name, there[name], is))
		}
	}
	return errors.Join(errs...)
}

// CheckJournals checks that every issuance journal is intact, apart from an incomplete last line. It also
// checks that the journals list every certificate that a client received.
func (l *Ledger) CheckJournals(files ...string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	known := map[string]bool{}
	for _, f := range files {
		b, err := os.ReadFile(f)
		if err != nil {
			return err
		}
		if _, err := identity.VerifyJournal(bytes.NewReader(b), identity.Head{}); err != nil {
			return fmt.Errorf("%s: %w", f, err)
		}
		for line := range bytes.Lines(b) {
			var i identity.Issuance
			if err := json.Unmarshal(line, &i); err != nil {
				return fmt.Errorf("%s: %w", f, err)
			}
			known[i.Serial] = true
		}
	}
	var errs []error
	for _, serial := range l.issued {
		if !known[serial] {
			errs = append(errs, fmt.Errorf("a client has certificate %s, but no server's journal lists it", serial))
		}
	}
	l.issued = nil
	return errors.Join(errs...)
}

// Save writes all calls that are still pending or unchecked to a file, to help with investigating a failure.
func (l *Ledger) Save(file string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	var b bytes.Buffer
	for _, w := range l.writes {
		fmt.Fprintf(&b, "write %+v\n", *w)
	}
	for _, r := range l.reads {
		fmt.Fprintf(&b, "read %+v\n", r)
	}
	for name, w := range l.current {
		fmt.Fprintf(&b, "current %s %+v\n", name, *w)
	}
	return os.WriteFile(file, b.Bytes(), 0o600)
}
