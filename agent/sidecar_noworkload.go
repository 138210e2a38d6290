package agent

import (
	"context"
	"errors"
	"time"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// maxPending limits how long a pod's start waits for a Workload that the servers expect.
	maxPending = time.Minute
	// The pause between two queries is a tenth of the time waited so far, within these limits. A Workload usually
	// follows its pods closely, but a pod can also run without one for months.
	minFindPause = time.Second
	maxFindPause = 15 * time.Second
	// rejectedPause is the pause after a rejection, which the servers record in their log of rejected calls.
	rejectedPause = time.Minute
)

// awaitsWorkload reports whether the agent must ask the servers for its workload. That is the case in a pod that was
// created before its Workload.
func (c Config) awaitsWorkload() bool {
	return c.inPod() && c.Workload == "" && len(c.Servers) > 0 && len(c.Cluster) > 0
}

// workloadWait enrolls a pod as soon as a Workload selects it.
type workloadWait struct {
	find    func(context.Context) (*ztv1.FindWorkloadResponse, error)
	enroll  func(ctx context.Context, workload string) error
	start   func() error // lets the application start without an identity
	confine func(bool)   // applies the Mesh's refuseWithoutWorkload
	warn    func(error)
}

func (a *Agent) newWorkloadWait() workloadWait {
	return workloadWait{
		find: a.findWorkload, enroll: a.enrollNew, confine: a.pod.Confine,
		warn: func(err error) { a.log.Warn("this pod cannot join the mesh yet", "error", err) },
		start: func() error {
			a.log.Warn("no Workload selects this pod, so the pod starts without access to the mesh",
				"hint", "run \"kubectl describe pod\" to see what to add; the pod then joins the mesh without a restart")
			return a.pod.StartPassthrough()
		},
	}
}

// run returns when the pod has enrolled. The application starts earlier only if a server has confirmed that the pod
// has no Workload, because the pod's first packet must otherwise be subject to the spec.
func (w workloadWait) run(ctx context.Context) error {
	var answered time.Time // when a server first responded
	for began, started, logged := time.Now(), false, ""; ; {
		found, err := w.find(ctx)
		if err == nil && answered.IsZero() {
			answered = time.Now()
		}
		if err == nil && started {
			w.confine(found.Refuse)
		}
		if found.GetWorkload() != "" {
			err = w.enroll(ctx, found.Workload)
		}
		_, rejected := errors.AsType[*nodeclient.RefusedError](err)
		switch {
		case ctx.Err() != nil, found.GetWorkload() != "" && !rejected:
			return errors.Join(err, ctx.Err())
		case err != nil && err.Error() != logged:
			logged = err.Error()
			w.warn(err)
		case err == nil && !started && (!found.Pending || time.Since(answered) >= maxPending):
			w.confine(found.Refuse)
			if started, err = true, w.start(); err != nil {
				return err
			}
		}
		pause := min(max(time.Since(began)/10, minFindPause), maxFindPause)
		if rejected {
			pause = min(max(time.Since(began), minFindPause), rejectedPause)
		}
		if err := wait.Sleep(ctx, wait.Jitter(pause, 0.25)); err != nil {
			return err
		}
	}
}

// findWorkload asks a server which workload selects this pod.
func (a *Agent) findWorkload(ctx context.Context) (*ztv1.FindWorkloadResponse, error) {
	return a.askAboutPod(ctx, nil)
}

// askAboutPod sends a FindWorkload request for this pod. The rollout check may be nil.
func (a *Agent) askAboutPod(ctx context.Context, rollout *ztv1.RolloutCheck) (*ztv1.FindWorkloadResponse, error) {
	token, err := a.podToken(ctx)
	if err != nil {
		return nil, err
	}
	pins, err := a.pins()
	if err != nil {
		return nil, err
	}
	return nodeclient.AskAboutPod(ctx, a.cfg.Servers, pins, &ztv1.FindWorkloadRequest{Token: token, Rollout: rollout}, a.now)
}

// followRenewal confines an enrolled pod that has lost its Workload, given the result of a renewal. The servers send
// such a pod no more configuration, so its Envoy would keep passing whatever the Workload last permitted.
func (a *Agent) followRenewal(ctx context.Context, err error) {
	if err == nil {
		a.podEgress.Admitted()
	} else if _, refused := errors.AsType[*nodeclient.RefusedError](err); refused && a.podEgress != nil {
		if found, err := a.findWorkload(ctx); err == nil && found.Workload != a.instance.Load().Workload {
			a.relay.WithdrawExternal() // also if the Workload still exists, but selects another service account
			a.podEgress.Rejected(found.Refuse)
		}
	}
}
