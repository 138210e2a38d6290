package recovery

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"

	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/internal/manual"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
)

// RecoverConfig configures the recovery of a cluster that has lost quorum.
type RecoverConfig struct {
	// Lost lists the IDs of the servers to abandon. Data that exists only on those servers is lost.
	Lost []string
	// Reports lists the report files of surviving servers that have been stopped. See Report.
	Reports []string
	// Peers lists cluster addresses to query in addition to those in the Raft log.
	Peers []string
	// DryRun runs all checks and reports the result without changing anything.
	DryRun bool
	// Confirm is called before anything is changed. If it returns an error, the recovery is aborted.
	Confirm func(Recovered) error
}

// Recovered describes a completed or planned recovery.
type Recovered struct {
	Before   Survivor   `json:"before"`         // this server before the recovery
	Compared []Survivor `json:"compared"`       // the other survivors, which must rejoin
	Lost     []string   `json:"lost"`           // IDs of the abandoned servers
	Server   string     `json:"server"`         // ID of the recovered server; empty if not yet known
	Kept     string     `json:"kept,omitempty"` // where the old log is kept
	Done     bool       `json:"done"`
	// Resumed is true if this call completed an earlier recovery that was interrupted after the point of no
	// return.
	Resumed bool `json:"resumed,omitempty"`
	// Root is set if the cluster's root has expired, so that the recovery replaces it. Uncompared then lists
	// the IDs of the other members that neither provided a report nor were declared lost.
	Root       *ReplacedRoot `json:"root,omitempty"`
	Uncompared []string      `json:"uncompared,omitempty"`
}

// Recover restarts a cluster that has permanently lost quorum, using the data of one stopped server. The
// recovered cluster contains every entry in that server's log, whether committed or not. An entry does not
// survive if only the lost servers acknowledged it.
//
// Recover first compares the local server with all other members. Each member must either respond, have a
// report file, or be listed as lost. No surviving member may have a newer log than the local server.
//
// Like a restored cluster, the recovered cluster has a new epoch and one server with a new ID. Join tokens
// and servers from before the recovery are rejected, even if the servers have valid certificates. New
// revision numbers are higher than any that the old cluster could have reached. Proxies and admins keep their
// certificates.
//
// If the cluster's root has expired, Recover replaces it with a built-in root and writes a new admin
// credential. The servers cannot authenticate each other in that case, so they have no quorum however many of
// them survive, and their reports are optional. Proxies and the other admins need new certificates.
//
// If a recovery is interrupted after the point of no return, the server cannot start until another call to
// Recover completes the recovery. An earlier interruption changes nothing.
//
// Recover can fail with ErrRecover or a disk error. If the local log is damaged, it returns
// store.ErrUnreadable.
//
// Recover does not use raft.RecoverCluster, because that function keeps the server ID and the log indexes.
// Lost servers could then come back and vote, and revision numbers would be reused.
func Recover(ctx context.Context, cfg Stopped, how RecoverConfig) (Recovered, error) {
	d := cfg.Member.Dir
	lock, err := d.Lock()
	if err != nil {
		return Recovered{}, err
	}
	defer lock.Close()
	r := recoveryRun{successor: successor{dir: d, prepared: datadir.Dir(d.Recovery())}, cfg: how}
	if err := d.CheckReseed(); err != nil {
		return Recovered{}, err
	}
	if decided, err := r.load(); err != nil {
		return Recovered{}, err
	} else if decided {
		r.result = Recovered{Before: Survivor{Server: r.file.Lost}, Resumed: true, Root: r.file.Root}
		return r.finish()
	}
	m, log, err := cfg.open()
	if err != nil {
		return Recovered{}, err
	}
	defer m.Journal.Close()
	plan, err := planReplacement(log.State, m.Now(), d, cfg.AdminFile)
	if err != nil {
		return Recovered{}, err
	}
	if r.result, err = assess(ctx, m, log, how, plan); err != nil {
		return r.result, err
	}
	if how.DryRun {
		return r.result, nil
	}
	if how.Confirm != nil {
		if err := how.Confirm(r.result); err != nil {
			return r.result, err
		}
	}
	if err := r.build(ctx, m, log); err != nil {
		return r.result, err
	}
	failpoint.Hit("recovery.built")
	if err := r.decide(); err != nil {
		return r.result, err
	}
	failpoint.Hit("recovery.decided")
	return r.finish()
}

// Report describes the data on a stopped server, for use in a recovery on another server.
func Report(cfg Stopped) (Survivor, error) {
	lock, err := cfg.Member.Dir.Lock()
	if err != nil {
		return Survivor{}, err
	}
	defer lock.Close()
	m, log, err := cfg.open()
	if err != nil {
		return Survivor{}, err
	}
	return survivorOf(m, log), m.Journal.Close()
}

// Stopped holds the settings for reading the data of a stopped server.
type Stopped struct {
	Member datadir.Config
	Format uint32 // as in store.Config
	Audit  store.Audit
	Logger *slog.Logger
	// AdminFile is the path for the new admin credential, if a recovery replaces an expired root. The default
	// is datadir.DefaultAdminFile.
	AdminFile string
}

// open reads the data directory and the log. If the cluster's root has expired, the returned Member has no
// certificate.
func (c Stopped) open() (*datadir.Member, *store.Offline, error) {
	m, err := datadir.Open(c.Member)
	if err != nil {
		return nil, nil, err
	}
	if err := m.Dir.CheckDiverged(); err != nil {
		return nil, nil, err
	}
	log, err := store.ReadOffline(store.Config{
		ID: m.ID, Dir: m.Dir.Log(), Cipher: m.DataKeys, Logger: c.Logger, Now: m.Now, Format: c.Format, Audit: c.Audit,
	})
	if errors.Is(err, store.ErrUnreadable) {
		err = fmt.Errorf("%w\na cluster cannot be recovered from a damaged log. Run the recovery on another "+
			"surviving server, and then join this server to the cluster again. If no other "+
			"server survived, restore a backup ("+manual.URL("docs/operations/backups.md")+")", err)
	}
	if err != nil {
		return nil, nil, err
	}
	if !log.State.Initialized() {
		return nil, nil, fmt.Errorf("%w, because the server never received the cluster's state", ErrRecover)
	}
	if _, epoch := log.State.Epoch(); epoch != m.Epoch {
		return nil, nil, fmt.Errorf("%w, because the server belongs to cluster epoch %s but its log belongs to epoch %s", ErrRecover, m.Epoch, epoch)
	}
	if rootExpired(log.State, m.Now()) {
		return m, log, m.OpenJournal()
	}
	if m.CheckRoot() != nil { // the server stopped before it copied a newer root from its log
		if err := m.SetRoots(log.State.RootList()); err != nil {
			return nil, nil, err
		}
	}
	return m, log, m.Start()
}

func survivorOf(m *datadir.Member, log *store.Offline) Survivor {
	votes := slices.ContainsFunc(log.Members, func(o store.Member) bool { return o.ID == m.ID && o.Voter })
	return Survivor{
		Server: m.ID, TrustDomain: m.TrustDomain, Epoch: m.Epoch, Voter: votes, LastTerm: log.LastTerm, LastIndex: log.LastIndex,
		Revision: log.State.Revision(), When: log.State.When(), From: "this server",
	}
}

// assess queries the other members to check that the cluster can be recovered from the local server. It
// returns an error if not. The plan is nil unless the cluster's root has expired.
func assess(ctx context.Context, m *datadir.Member, log *store.Offline, how RecoverConfig, plan *ReplacedRoot) (Recovered, error) {
	r := assessment{
		self: survivorOf(m, log), members: map[string]bool{m.ID: false}, unreachable: map[string]string{}, running: map[string]string{},
		lost: slices.Compact(slices.Sorted(slices.Values(how.Lost))), rootExpired: plan != nil,
	}
	addresses := map[string]string{}
	for v := range log.State.Servers() {
		r.members[v.Id], addresses[v.Id] = false, v.ClusterAddress
	}
	for _, m := range log.Members {
		r.members[m.ID] = m.Voter
		addresses[m.ID] = cmp.Or(addresses[m.ID], m.Address)
	}
	for _, file := range how.Reports {
		report, err := readReport(m, file)
		if err != nil {
			return Recovered{}, err
		}
		r.survivors = append(r.survivors, report)
	}
	if r.rootExpired {
		r.findRunning(ctx, m, log.State)
	} else {
		r.askMembers(ctx, m, addresses, how.Peers)
	}
	slices.SortFunc(r.survivors, func(a, b Survivor) int { return cmp.Or(cmp.Compare(a.Server, b.Server), b.compare(a)) })
	r.survivors = slices.CompactFunc(r.survivors, func(a, b Survivor) bool { return a.Server == b.Server }) // if a server has two reports, keep the more advanced report
	result := Recovered{Before: r.self, Compared: r.survivors, Lost: r.lost, Root: plan}
	if r.rootExpired {
		result.Uncompared = r.unaccounted()
	}
	return result, r.check()
}

// readReport reads another server's report from a file.
func readReport(m *datadir.Member, file string) (Survivor, error) {
	b, err := textfile.Read(file)
	if err != nil {
		return Survivor{}, err
	}
	var report Survivor
	if err := json.Unmarshal(b, &report); err != nil || report.Server == "" {
		return Survivor{}, errors.Join(fmt.Errorf("%s is not a report written by \"ztd recover --report\"", file), err)
	}
	switch {
	case report.TrustDomain != m.TrustDomain || report.Epoch != m.Epoch:
		return Survivor{}, fmt.Errorf("%s is from another cluster, or from another epoch of this cluster", file)
	case report.Server == m.ID:
		return Survivor{}, fmt.Errorf("%s is this server's own report; pass only the reports of other servers", file)
	}
	report.From = file
	return report, nil
}

// askMembers concurrently requests reports from all other members.
func (r *assessment) askMembers(ctx context.Context, m *datadir.Member, addresses map[string]string, peers []string) {
	var mu sync.Mutex // guards r
	var wg sync.WaitGroup
	for _, address := range addresses {
		if address != "" { // including this server's address, which another member may have taken over
			peers = append(peers, address)
		}
	}
	voters := r.members
	slices.Sort(peers)
	for _, address := range slices.Compact(peers) {
		wg.Go(func() {
			report, err := askReport(ctx, m, address)
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				r.responding = append(r.responding, address)
				r.survivors = append(r.survivors, Survivor{
					Server: report.Server, TrustDomain: m.TrustDomain, Epoch: m.Epoch, Voter: voters[report.Server], Leader: report.Leader,
					LastTerm: report.LastTerm, LastIndex: report.LastIndex, Revision: report.Revision, When: report.When.AsTime(), From: address,
				})
				return
			}
			for id, a := range addresses {
				if a == address {
					r.unreachable[id] = fmt.Sprintf("%s: %s", address, status.Convert(err).Message())
				}
			}
		})
	}
	wg.Wait()
}

// askReport requests a report from a server, which must belong to the same cluster epoch.
func askReport(ctx context.Context, m *datadir.Member, address string) (*ztv1.GetReportResponse, error) {
	return askPeer(ctx, m.Trust(), address, func(ctx context.Context, peer ztv1.PeerServiceClient) (*ztv1.GetReportResponse, error) {
		return peer.GetReport(ctx, &ztv1.GetReportRequest{})
	})
}

// recoveryRun is a recovery in progress.
type recoveryRun struct {
	successor
	cfg    RecoverConfig
	result Recovered
}

// build prepares the recovered server and all of its files in a separate directory.
func (r *recoveryRun) build(ctx context.Context, m *datadir.Member, log *store.Offline) error {
	root, replacement, err := nextSigner(r.result.Root, log.State, m.Keyring.Keys(), m.Signing(), m.Upstream)
	if err != nil {
		return err
	}
	epoch := identity.NewID()
	if err := r.prepare(ctx, m, root, "raft.before-recover-", epoch); err != nil {
		return err
	}
	recovered, audits, err := newEpoch(log.State, m.Now(), "recover", &logv1.Restored{
		EpochId: epoch, Server: &logv1.Server{Id: r.file.New.ID}, Recovered: m.ID, Lost: r.result.Lost,
	}, replacement)
	if err != nil {
		return err
	}
	data, err := atrest.OpenDataKeys(r.prepared.DataKeys(), m.TrustDomain, r.file.New.ID, m.Keyring.Keys())
	if err != nil {
		return err
	}
	if err := r.prepared.Bootstrap(ctx, m.Now, r.file.New.ID, data, recovered); err != nil {
		return err
	}
	if err := log.CopyAudit(r.prepared.Log(), audits...); err != nil {
		return fmt.Errorf("audit log: %w", err)
	}
	if replacement != nil {
		if err := replacement.writeAdminFile(m.Now()); err != nil {
			return err
		}
	}
	r.file.New.Opened, r.file.Root = true, r.result.Root
	return errors.Join(datadir.WriteJSON(r.prepared.IdentityFile(), r.file), r.prepared.SaveRoots(recovered.RootList()))
}

// finish replaces the old server's files with the recovered server's files.
func (r *recoveryRun) finish() (Recovered, error) {
	kept, err := r.install()
	r.result.Server, r.result.Kept, r.result.Done = r.file.New.ID, kept, err == nil
	return r.result, err
}
