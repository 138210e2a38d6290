package ledger

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Joiners runs n clients until ctx is done. The clients create and use join tokens, renew and deregister
// instances, and add and remove admins. Each client finishes its current operation before it stops. The
// instances enroll in the given workload, which must already exist and must not change while the clients run.
func (l *Ledger) Joiners(ctx context.Context, n int, workload string, seed uint64, patience time.Duration) error {
	errs := make([]error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() {
			j := joiner{Ledger: l, workload: workload, name: fmt.Sprintf("a%d", i), rng: rand.New(rand.NewPCG(seed, 2000+uint64(i))), patience: patience}
			for ctx.Err() == nil && errs[i] == nil {
				if errs[i] = j.admin(); errs[i] == nil {
					errs[i] = j.instance(3)
				}
				wait.Sleep(ctx, l.rest)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// joiner is a client that enrolls instances and adds admins.
type joiner struct {
	*Ledger
	workload, name string
	rng            *rand.Rand
	patience       time.Duration
}

// The until method retries a call on randomly chosen servers. It stops when the call succeeds or returns an
// error that a retry cannot fix.
func (j *joiner) until(what string, call func(ctx context.Context, at fleet.Ports, opt grpc.CallOption) error) error {
	return until(what, j.ports, j.rng.IntN, j.patience, call)
}

func until(what string, ports []fleet.Ports, choose func(int) int, patience time.Duration, call func(context.Context, fleet.Ports, grpc.CallOption) error) error {
	give := time.NewTimer(patience)
	defer give.Stop()
	for {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		p := &peer.Peer{}
		err := call(ctx, ports[choose(len(ports))], grpc.Peer(p))
		cancel()
		if o := outcomeOf(err, p); o == tookEffect || o == rejected {
			return err
		}
		select {
		case <-give.C:
			return fmt.Errorf("%s: the outcome is still unknown after %v; the last error was: %w", what, patience, err)
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// The admin method adds an admin. With a probability of one half, it then removes that admin.
func (j *joiner) admin() error {
	_, csr, err := request()
	if err != nil {
		return err
	}
	var chain [][]byte
	err = j.until("add admin "+j.name, func(ctx context.Context, at fleet.Ports, opt grpc.CallOption) error {
		resp, err := ztv1.NewAdminServiceClient(at.Admin).AddAdmin(ctx, &ztv1.AddAdminRequest{Name: j.name, Role: "viewer", Csr: csr}, opt)
		chain = resp.GetChain()
		return err
	})
	if err != nil {
		return err
	}
	if err := j.recordCertificates(chain); err != nil {
		return err
	}
	j.recordAdmin(j.name, true)
	if j.rng.IntN(2) == 0 {
		return nil
	}
	err = j.until("remove admin "+j.name, func(ctx context.Context, at fleet.Ports, opt grpc.CallOption) error {
		_, err := ztv1.NewAdminServiceClient(at.Admin).RemoveAdmin(ctx, &ztv1.RemoveAdminRequest{Name: j.name}, opt)
		return err
	})
	if status.Code(err) == codes.NotFound { // an earlier attempt took effect
		err = nil
	}
	if err == nil {
		j.recordAdmin(j.name, false)
	}
	return err
}

func (l *Ledger) recordAdmin(name string, there bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.admins[name] = there
	l.counts.Admins++
}

// The instance method creates a join token and lets several clients race to use it. Exactly one client must
// succeed. The winner renews its certificate, and then deregisters with a probability of one half.
func (j *joiner) instance(racers int) error {
	token := ""
	err := j.until("create a join token", func(ctx context.Context, at fleet.Ports, opt grpc.CallOption) error {
		resp, err := ztv1.NewAdminServiceClient(at.Admin).CreateToken(ctx, &ztv1.CreateTokenRequest{Workload: j.workload}, opt)
		token = resp.GetToken()
		return err
	})
	if err != nil {
		return err
	}
	all := make([]*enrollment, racers)
	errs := make([]error, racers)
	var wg sync.WaitGroup
	for i := range all {
		seed := j.rng.Uint64()
		wg.Go(func() {
			all[i], errs[i] = j.enroll(token, rand.New(rand.NewPCG(seed, 0)))
		})
	}
	wg.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	var won *enrollment
	for _, r := range all {
		switch {
		case r.pair == nil:
			j.recordInstance(r.id, false)
		case won != nil:
			return fmt.Errorf("one join token enrolled two instances, %s and %s", won.id, r.id)
		default:
			won = r
			j.recordInstance(r.id, true)
		}
	}
	if won == nil {
		return errors.New("a new join token enrolled no instance; every client that used it was rejected")
	}
	return j.renewAndLeave(won)
}

func (l *Ledger) recordInstance(id string, there bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.instances[id] = there
	if there {
		l.counts.Enrolments++
	}
}

// enrollment is one client's attempt to enroll.
type enrollment struct {
	id   string
	pair *identity.KeyPair // nil if the cluster rejected the join token
}

func (j *joiner) enroll(token string, rng *rand.Rand) (*enrollment, error) {
	r := &enrollment{id: identity.NewID()}
	key, csr, err := request()
	if err != nil {
		return nil, err
	}
	var issued *ztv1.Issued
	err = until("enroll "+r.id, j.ports, rng.IntN, j.patience, func(ctx context.Context, at fleet.Ports, opt grpc.CallOption) error {
		resp, err := ztv1.NewNodeServiceClient(at.Node).Enrol(ctx, &ztv1.EnrolRequest{
			Token: token, Workload: j.workload, Instance: r.id, NodeCsr: csr, SvidCsr: csr,
		}, opt)
		issued = resp.GetCertificates()
		return err
	})
	if status.Code(err) == codes.PermissionDenied {
		return r, nil
	}
	if err != nil {
		return nil, err
	}
	if err := j.recordCertificates(issued.NodeChain, issued.SvidChain); err != nil {
		return nil, err
	}
	chain, err := identity.ParseDER(issued.NodeChain)
	if err != nil {
		return nil, err
	}
	r.pair, err = identity.NewKeyPair(key, chain)
	return r, err
}

// renewAndLeave renews an instance's certificate, and then deregisters the instance half of the time.
func (j *joiner) renewAndLeave(r *enrollment) error {
	at := j.ports[j.rng.IntN(len(j.ports))]
	conn, err := at.AsNode(r.pair)
	if err != nil {
		return err
	}
	defer conn.Close()
	node := ztv1.NewNodeServiceClient(conn)
	_, csr, err := request()
	if err != nil {
		return err
	}
	var issued *ztv1.Issued
	err = j.until("renew "+r.id, func(ctx context.Context, _ fleet.Ports, opt grpc.CallOption) error {
		resp, err := node.Renew(ctx, &ztv1.RenewRequest{SvidCsr: csr}, opt)
		issued = resp.GetCertificates()
		if status.Code(err) == codes.PermissionDenied {
			// This denial may be temporary, because the server checks a renewal against its local state,
			// which may not include the instance's enrollment yet. Report the denial as Unavailable, so that
			// the call is retried.
			return status.Error(codes.Unavailable, err.Error())
		}
		return err
	})
	if err != nil {
		return err
	}
	if err := j.recordCertificates(issued.SvidChain); err != nil {
		return err
	}
	if j.rng.IntN(2) == 0 {
		return nil
	}
	err = j.until("deregister "+r.id, func(ctx context.Context, _ fleet.Ports, opt grpc.CallOption) error {
		_, err := node.Deregister(ctx, &ztv1.DeregisterRequest{}, opt)
		return err
	})
	if status.Code(err) == codes.NotFound { // an earlier attempt took effect
		err = nil
	}
	if err == nil {
		j.recordInstance(r.id, false)
	}
	return err
}

// request generates a key and a certificate request for it.
func request() (identity.PrivateKey, []byte, error) {
	key, err := identity.NewKey()
	if err != nil {
		return key, nil, err
	}
	csr, err := identity.NewCSR(key)
	return key, csr, err
}
