package recovery

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/store/state"
)

// ErrRecover is returned when recovery must not proceed on this server. The recovery has not changed
// anything. Depending on the cause, the operator should either run the recovery on another server or not run
// it at all.
var ErrRecover = errors.New("the cluster cannot be recovered from this server")

// Survivor describes the data on a surviving server, so that recovery can compare the survivors. Report files
// contain a Survivor.
type Survivor struct {
	Server      string    `json:"server"`
	TrustDomain string    `json:"trustDomain"`
	Epoch       string    `json:"epoch"` // the cluster's epoch
	Voter       bool      `json:"voter"`
	LastTerm    uint64    `json:"lastTerm"`  // term of the server's last log entry
	LastIndex   uint64    `json:"lastIndex"` // index of the server's last log entry
	Revision    uint64    `json:"revision"`
	When        time.Time `json:"when"`   // timestamp of the server's state
	From        string    `json:"-"`      // the file or address that the report came from
	Leader      string    `json:"leader"` // the leader that the server is in contact with, or empty
}

// compare orders servers by how up to date their Raft logs are. It compares the terms of the last entries
// first, and then their indexes. If the logs are equally up to date, a voter ranks above a replica, and then
// the smaller server ID ranks higher. Because there are no ties, two operators who see the same servers
// choose the same server for a recovery.
//
// The log of the higher-ranked server has every entry that the other server acknowledged.
func (s Survivor) compare(o Survivor) int {
	vote := func(s Survivor) int {
		if s.Voter {
			return 1
		}
		return 0
	}
	return cmp.Or(
		cmp.Compare(s.LastTerm, o.LastTerm), cmp.Compare(s.LastIndex, o.LastIndex),
		cmp.Compare(vote(s), vote(o)), strings.Compare(o.Server, s.Server),
	)
}

// assessment holds the information needed to decide whether a cluster can be recovered from one server.
type assessment struct {
	self        Survivor
	members     map[string]bool   // all members, including self, and whether they vote
	survivors   []Survivor        // reports from other members
	responding  []string          // the addresses at which other members responded
	unreachable map[string]string // why other members did not respond, by ID
	lost        []string          // members that the operator declared lost
	rootExpired bool              // whether the root has expired, so that no server can reach another
	running     map[string]string // if the root has expired, the addresses of members that have a newer root, by ID
}

// check verifies that the cluster can be recovered from this server. It is a pure function. The returned
// error lists the violations of these three requirements, except those that a quorum makes irrelevant:
//
//   - Every other member has sent a report or has been declared lost.
//   - The surviving voters do not form a majority.
//   - No survivor has a newer log than this server.
//
// If the root has expired, the first two requirements are replaced by another: no member may be running with a
// newer root.
func (r assessment) check() error {
	var errs []error
	here := map[string]bool{r.self.Server: true}
	for _, s := range r.survivors {
		here[s.Server] = true
		if s.Leader != "" {
			errs = append(errs, fmt.Errorf("server %s (%s) is in contact with leader %s, so the cluster still has a "+
				"quorum. Start or reseed this server instead of recovering it", s.Server, s.From, s.Leader))
		}
		if _, is := r.members[s.Server]; !is {
			errs = append(errs, fmt.Errorf("server %s (%s) is not a member according to this server's log", s.Server, s.From))
		}
	}
	voters, votersHere := 0, 0
	for id, votes := range r.members {
		if votes {
			voters++
			if here[id] {
				votersHere++
			}
		}
	}
	quorum := 2*votersHere > voters && !r.rootExpired
	if quorum {
		errs = append(errs, fmt.Errorf("%d of %d voters are available, which is a quorum, so recovery is "+
			"unnecessary; %s", votersHere, voters, r.regainQuorum()))
	}
	for _, id := range r.lost {
		switch _, is := r.members[id]; {
		case !is:
			errs = append(errs, fmt.Errorf("--lost %s: no such member; the other members are %s", id, strings.Join(r.others(), ", ")))
		case id == r.self.Server:
			errs = append(errs, fmt.Errorf("--lost %s: the server that runs the recovery cannot be marked as lost", id))
		case here[id]:
			errs = append(errs, fmt.Errorf("--lost %s: the server is not lost, because it provided a report", id))
		}
	}
	for _, id := range r.unaccounted() {
		if !r.rootExpired && !quorum {
			errs = append(errs, fmt.Errorf("server %s did not provide a report (%s). If it is running at a new address, pass that address with --peer; "+
				"servers that have only moved need \"ztd run --peer\" instead of a recovery. If it is stopped, start it, or run \"ztd recover --report\" on it and "+
				"pass the report to this command with --survivor FILE. To abandon that server permanently, use --lost %s",
				id, cmp.Or(r.unreachable[id], "its address is unknown"), id))
		}
	}
	for _, id := range r.others() {
		if address := r.running[id]; address != "" && !slices.Contains(r.lost, id) {
			errs = append(errs, fmt.Errorf("the server at %s is running with a valid certificate, so the cluster already has a newer root. "+
				"Add this server to that cluster with \"ztd join --replace\". If that server belongs to another cluster, use --lost %s", address, id))
		}
	}
	if best := slices.MaxFunc(append(slices.Clone(r.survivors), r.self), Survivor.compare); best.Server != r.self.Server {
		why := "has entries that this server lacks"
		tie := best.LastTerm == r.self.LastTerm && best.LastIndex == r.self.LastIndex
		if tie {
			why = "has the same entries as this server and wins the tie-break between the two servers"
		}
		if !tie || !quorum {
			errs = append(errs, fmt.Errorf("server %s (%s) %s. That server's last entry is %d in term %d, and this "+
				"server's last entry is %d in term %d. Recover that server instead",
				best.Server, best.From, why, best.LastIndex, best.LastTerm, r.self.LastIndex, r.self.LastTerm))
		}
	}
	if len(errs) > 0 {
		return fmt.Errorf("%w, and nothing was changed:\n%w", ErrRecover, errors.Join(errs...))
	}
	return nil
}

// regainQuorum explains how the surviving servers can form a quorum again.
func (r assessment) regainQuorum() string {
	if len(r.responding) == 0 {
		return "start those servers to continue without data loss. If their addresses have changed, start each one " +
			"with --peer set to the new cluster address of one of them"
	}
	addresses := slices.Sorted(slices.Values(r.responding))
	return fmt.Sprintf("other servers are running at %s, and need only this server or each other's new addresses. To continue without "+
		"data loss, start this server with \"ztd run --peer %s\"", strings.Join(addresses, ", "), strings.Join(addresses, ","))
}

// unaccounted returns the sorted IDs of the other members that have neither provided a report nor been
// declared lost.
func (r assessment) unaccounted() []string {
	return slices.DeleteFunc(r.others(), func(id string) bool {
		return slices.Contains(r.lost, id) || slices.ContainsFunc(r.survivors, func(s Survivor) bool { return s.Server == id })
	})
}

// others returns the sorted IDs of the other members.
func (r assessment) others() (ids []string) {
	for id := range r.members {
		if id != r.self.Server {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// probeTimeout limits the time for connecting to another server's node port.
const probeTimeout = 5 * time.Second

// findRunning records the members whose node ports present an unexpired server certificate. Such a server has
// a newer root, because the cluster was recovered already, or rotated its root while this server was down. A
// recovery would then create a second cluster.
//
// This server has no valid root with which to verify the certificates. The result is therefore used only to
// reject a recovery, and the operator can override it by declaring the member lost.
func (r *assessment) findRunning(ctx context.Context, m *datadir.Member, st *state.State) {
	var mu sync.Mutex // guards r
	var wg sync.WaitGroup
	for v := range st.Servers() {
		if v.Id == m.ID || v.NodeAddress == "" {
			continue
		}
		wg.Go(func() {
			if presentsUnexpired(ctx, v.NodeAddress, m.TrustDomain, m.Now()) {
				mu.Lock()
				defer mu.Unlock()
				r.running[v.Id] = v.NodeAddress
			}
		})
	}
	wg.Wait()
}

// presentsUnexpired reports whether the server at an address presents an unexpired certificate of the trust
// domain's control plane. It does not verify the certificate, and it sends no data.
func presentsUnexpired(ctx context.Context, address, trustDomain string, now time.Time) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	dialer := tls.Dialer{Config: &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{identity.ALPNHTTP2}, InsecureSkipVerify: true}}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return false
	}
	defer conn.Close()
	leaf := conn.(*tls.Conn).ConnectionState().PeerCertificates[0]
	uri, err := identity.URI(leaf)
	if err != nil {
		return false
	}
	_, err = identity.ParseControlID(uri, trustDomain)
	return err == nil && now.Before(leaf.NotAfter)
}
