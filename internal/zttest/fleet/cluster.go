package fleet

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Cluster is a group of servers built with the failpoints build tag. With that tag, each server reports the
// Raft membership and a hash of its state at /debug/members and /debug/state on its local HTTP port.
type Cluster struct {
	*Site
	Servers []*Server
	IDs     []string // in the same order as Servers
	Admin   *Credential
	Ports   []Ports // in the same order as Servers
	// NoFailpoints means that the servers were built without that tag. WaitConverged then does not work.
	NoFailpoints bool
}

// Ports holds the connections to one server.
type Ports struct {
	Admin *grpc.ClientConn // authenticated as the first admin
	Node  *grpc.ClientConn // without a client certificate
	// AsNode connects to the node port with an instance's node certificate.
	AsNode func(*identity.KeyPair, ...grpc.DialOption) (*grpc.ClientConn, error)
}

// Begin creates the servers' data directories, starts the servers, and returns when all of them are voters.
func (c *Cluster) Begin(ctx context.Context, trustDomain string, servers []*Server) error {
	for n, s := range servers {
		if n == 0 {
			if _, err := c.Command(ctx, "ztd", "init", "--trust-domain", trustDomain, "--data-dir", s.Name); err != nil {
				return err
			}
		} else if err := c.Join(ctx, s); err != nil {
			return err
		}
		if err := s.Start(c.Site); err != nil {
			return err
		}
		if err := s.Ready(ctx); err != nil {
			s.Kill()
			return err
		}
		if n == 0 {
			var err error
			if c.Admin, err = LoadCredential(s.Dir(c.Site) + ".admin.yaml"); err != nil {
				return err
			}
		}
		if err := c.Adopt(ctx, s); err != nil {
			return err
		}
	}
	return nil
}

// Adopt adds a server that is already running and ready to c.Servers, and waits until all servers are voters.
// The caller must set c.Admin before calling Adopt.
func (c *Cluster) Adopt(ctx context.Context, s *Server) error {
	id, err := c.ID(s)
	if err != nil {
		return err
	}
	ports, err := c.connect(s)
	if err != nil {
		return err
	}
	c.Servers, c.IDs, c.Ports = append(c.Servers, s), append(c.IDs, id), append(c.Ports, ports)
	return c.WaitVoters(ctx)
}

func (c *Cluster) connect(s *Server) (p Ports, err error) {
	asAdmin, err := c.Admin.TLS(c.Admin.Pair)
	if err != nil {
		return p, err
	}
	asNobody, err := c.Admin.TLS(nil)
	if err != nil {
		return p, err
	}
	if p.Admin, err = Connect(s.Admin(), asAdmin); err != nil {
		return p, err
	}
	if p.Node, err = Connect(s.Node(), asNobody); err != nil {
		return p, err
	}
	p.AsNode = func(pair *identity.KeyPair, more ...grpc.DialOption) (*grpc.ClientConn, error) {
		config, err := c.Admin.TLS(pair)
		if err != nil {
			return nil, err
		}
		return Connect(s.Node(), config, more...)
	}
	return p, nil
}

// API returns the admin API of server n.
func (c *Cluster) API(n int) ztv1.AdminServiceClient {
	return ztv1.NewAdminServiceClient(c.Ports[n].Admin)
}

// ID returns the server's ID from its data directory.
func (c *Cluster) ID(s *Server) (string, error) {
	b, err := os.ReadFile(filepath.Join(s.Dir(c.Site), "server.json"))
	if err != nil {
		return "", err
	}
	var f struct {
		ID string `json:"id"`
	}
	return f.ID, json.Unmarshal(b, &f)
}

// Token creates a join token for a workload, or for a server if workload is empty. It tries the servers in
// turn.
func (c *Cluster) Token(ctx context.Context, workload string) (token string, err error) {
	n := 0
	err = Until(ctx, "a join token", func(ctx context.Context) error {
		n++
		resp, err := c.API(n%len(c.Ports)).CreateToken(ctx, &ztv1.CreateTokenRequest{Workload: workload, Server: workload == ""})
		token = resp.GetToken()
		return err
	})
	return token, err
}

// TokenFile writes a token to a file and returns its path.
func (c *Cluster) TokenFile(name, token string) (string, error) {
	file := filepath.Join(c.Dir, name+".token")
	return file, os.WriteFile(file, []byte(token), 0o600)
}

// JoinArgs returns the ztd arguments with which server s joins the cluster by using a join token. The last
// parameter is the index of the running server to contact.
func (c *Cluster) JoinArgs(s *Server, token string, at int) ([]string, error) {
	file, err := c.TokenFile(s.Name, token)
	return []string{"join", "--server", c.Servers[at].Node(), "--token-file", file, "--data-dir", s.Name}, err
}

// Join adds a server to the cluster. It uses a new join token for each attempt.
func (c *Cluster) Join(ctx context.Context, s *Server) error {
	// Use the longest timeout even for the first attempt. A timeout kills ztd, and on a slow machine a short
	// timeout would do so in the middle of joining.
	return until(ctx, s.Name+" to join", maxAttemptTimeout, func(ctx context.Context) error {
		token, err := c.Token(ctx, "")
		if err != nil {
			return err
		}
		args, err := c.JoinArgs(s, token, 0)
		if err != nil {
			return err
		}
		under := slices.Concat(s.Under, []string{c.Program("ztd")}, args)
		_, err = c.Command(ctx, under[0], under[1:]...)
		return err
	})
}

// WaitVoters waits until every server lists all servers as voters.
func (c *Cluster) WaitVoters(ctx context.Context) error {
	return Until(ctx, "all servers to become voters", func(ctx context.Context) error {
		for n, s := range c.Servers {
			votes, err := c.votes(ctx, n)
			if err != nil {
				return err
			}
			for _, id := range c.IDs {
				if !votes[id] {
					return fmt.Errorf("%s does not list %s as a voter: %v", s.Name, id, votes)
				}
			}
		}
		return nil
	})
}

// votes reports whether each member is a voter, according to server n.
func (c *Cluster) votes(ctx context.Context, n int) (map[string]bool, error) {
	if !c.NoFailpoints {
		return c.Servers[n].RaftMembers(ctx)
	}
	resp, err := c.API(n).ListMembers(ctx, &ztv1.ListMembersRequest{})
	votes := map[string]bool{}
	for _, m := range resp.GetMembers() {
		votes[m.Id] = m.Voter
	}
	return votes, err
}

// RaftMembers returns this server's view of the Raft membership. The map reports whether each member is a
// voter.
func (s *Server) RaftMembers(ctx context.Context) (votes map[string]bool, err error) {
	body, err := s.Get(ctx, "/debug/members")
	if err != nil {
		return nil, err
	}
	var all []struct {
		ID    string
		Voter bool
	}
	if err := json.Unmarshal([]byte(body), &all); err != nil {
		return nil, err
	}
	votes = map[string]bool{}
	for _, m := range all {
		votes[m.ID] = m.Voter
	}
	return votes, nil
}

// Leader waits until a server is the leader and returns its index.
func (c *Cluster) Leader(ctx context.Context) (n int, err error) {
	err = Until(ctx, "a leader", func(ctx context.Context) error {
		for i, s := range c.Servers {
			if !s.Running() {
				continue
			}
			ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
			info, err := c.API(i).GetServerInfo(ctx, &ztv1.GetServerInfoRequest{})
			cancel()
			if err == nil && info.Leader == c.IDs[i] {
				n = i
				return nil
			}
		}
		return errors.New("no server reports itself as the leader")
	})
	return n, err
}

// errDisagree means that two servers have different states after applying the same log entry. Waiting longer
// cannot resolve this.
var errDisagree = errors.New("servers disagree")

// WaitConverged waits until all servers report the same hash of their state. It returns an error immediately
// if two servers have applied the same Raft log entries but report different hashes.
func (c *Cluster) WaitConverged(ctx context.Context) error {
	var disagree error
	err := Until(ctx, "all servers to have the same state", func(ctx context.Context) error {
		states := make([]string, len(c.Servers))
		for i, s := range c.Servers {
			body, err := s.Get(ctx, "/debug/state")
			if err != nil {
				return err
			}
			states[i] = strings.TrimSpace(body)
		}
		equal := true
		for i := range states {
			for j := range i {
				a, _, _ := strings.Cut(states[i], " ")
				b, _, _ := strings.Cut(states[j], " ")
				if a == b && states[i] != states[j] {
					disagree = fmt.Errorf("%w: %s and %s have different states after entry %s: %v", errDisagree, c.Servers[i].Name, c.Servers[j].Name, a, states)
					return nil
				}
				equal = equal && states[i] == states[j]
			}
		}
		if !equal {
			return fmt.Errorf("the servers have not converged; their states are %v", states)
		}
		return nil
	})
	return errors.Join(err, disagree)
}

// Journals returns the paths of the servers' issuance journals.
func (c *Cluster) Journals() (files []string) {
	for _, s := range c.Servers {
		files = append(files, filepath.Join(s.Dir(c.Site), "issuance.log"))
	}
	return files
}

// These constants are the minimum and maximum timeout for one attempt in [Until].
const (
	minAttemptTimeout = 5 * time.Second
	maxAttemptTimeout = 20 * time.Second
)

// Until polls the given condition function until it returns nil or ctx is done. The first attempt has a short
// timeout, so that an unresponsive server causes little delay. The timeout doubles whenever an attempt times
// out, so that slow operations can still complete on a busy machine.
func Until(ctx context.Context, what string, ok func(context.Context) error) error {
	return until(ctx, what, minAttemptTimeout, ok)
}

func until(ctx context.Context, what string, timeout time.Duration, ok func(context.Context) error) error {
	err := poll.Until(ctx, func() error {
		once, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		began := time.Now()
		err := ok(once)
		if time.Since(began) >= timeout {
			timeout = min(2*timeout, maxAttemptTimeout)
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("gave up waiting for: %s: %w", what, err)
	}
	return nil
}
