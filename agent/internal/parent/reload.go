package parent

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
)

const (
	// checkTimeout limits the check of a new executable and configuration.
	checkTimeout = time.Minute
	// detachTimeout is how long an agent may take to exit for a reload before the parent kills it.
	detachTimeout = 10 * time.Second
	// maxCheckOutput limits how much of a failed check's output is quoted.
	maxCheckOutput = 1024
)

// reload holds the state of the reloads in progress. A reload runs the new executable as a check, asks the agent to
// detach, and starts a new agent.
type reload struct {
	check                       *child
	checkTimeout, detachTimeout <-chan time.Time
	// These fields list the requests at each stage. A request from a signal has a nil channel. A request that arrives
	// during a check is queued, because the check may have read the files before they were changed.
	queued, checking, replacing []chan<- response
}

var errStopping = errors.New("the agent is stopping, so it cannot reload")

func (p *parent) requestReload(respond chan<- response) {
	p.reload.queued = append(p.reload.queued, respond)
	if p.status.State == Stopping {
		p.endReload(&p.reload.queued, errStopping)
	}
	p.startCheck()
}

// startCheck starts a check for the queued requests, unless one is running.
func (p *parent) startCheck() {
	r := &p.reload
	if r.check != nil || len(r.queued) == 0 {
		return
	}
	p.log.Info("reloading", "path", p.path)
	r.checking, r.queued = r.queued, nil
	from := p.inheritance()
	from.Check = true
	var err error
	if r.check, err = startChild(p.path, from); err != nil {
		p.checked(err)
		return
	}
	r.checkTimeout = time.After(checkTimeout)
}

// checkResult returns the result of a check that has exited.
func checkResult(c *child, path string, status syscall.WaitStatus) error {
	switch {
	case c.timedOut:
		return fmt.Errorf("%s did not finish its check within %s", path, checkTimeout)
	case c.exit != nil && *c.exit != "":
		return errors.New(*c.exit)
	case c.exit != nil && status == 0:
		return nil
	}
	output := make([]byte, maxCheckOutput)
	n, _ := c.output.ReadAt(output, 0) // the error is io.EOF for shorter output
	text := strings.TrimSpace(string(output[:n]))
	if pinnedtext.UnknownParentVariable(text) {
		return fmt.Errorf("%s is a release that cannot take over a running Envoy; restart the agent instead of reloading it", path)
	}
	return errors.New(strings.TrimSpace(fmt.Sprintf("%s does not run as an agent (%s)\n%s", path, describe(status), text)))
}

// checked continues the reloads whose check has ended.
func (p *parent) checked(err error) {
	r := &p.reload
	r.check, r.checkTimeout = nil, nil
	defer p.startCheck()
	if err != nil {
		p.endReload(&r.checking, fmt.Errorf("%w\nthe reload was rejected, so the agent keeps its previous executable and configuration", err))
	}
	if len(r.checking) == 0 {
		return
	}
	r.replacing, r.checking = append(r.replacing, r.checking...), nil
	if p.agent != nil && p.agent.replaced {
		return
	}
	p.status.Reloads++
	p.status.State, p.fallBack = Restarting, false
	if p.agent == nil {
		p.start()
		return
	}
	p.agent.replaced, r.detachTimeout = true, time.After(detachTimeout)
	p.agent.send(verbDetach)
}

// endReload responds to the requests at one stage.
func (p *parent) endReload(requests *[]chan<- response, err error) {
	if len(*requests) == 0 {
		return
	}
	if p.status.ReloadError = nil; err != nil {
		p.status.ReloadError = &Failure{time.Now(), err.Error()}
		p.log.Error("the reload failed", "error", err)
	}
	p.announce() // before the client continues
	for _, respond := range *requests {
		if respond != nil {
			respond <- p.response(err)
		}
	}
	*requests = nil
}

func (p *parent) cancelReloads() {
	r := &p.reload
	r.check.kill()
	p.endReload(&r.queued, errStopping)
	p.endReload(&r.checking, errStopping)
	p.endReload(&r.replacing, errStopping)
}
