package reviewcmd

import (
	"context"
	"errors"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficlog"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/learn"
)

// loadPreparedSpec loads the spec from the given paths, or from the cluster if no paths are given. Stdin can
// be read only once, so loadPreparedSpec returns an error if stdin is named more than once in the spec paths
// and the logs parameter. That parameter lists the log files that the caller will read afterward.
func (a runner) loadPreparedSpec(ctx context.Context, paths, logs []string) (s trafficread.PreparedSpec, err error) {
	if err := app.CheckOneStdin(paths, logs); err != nil {
		return s, err
	}
	if len(paths) > 0 {
		docs, ix, err := a.LoadSpec(paths)
		return trafficread.PreparedSpec{Judge: learn.NewJudge(ix, docs)}, err
	}
	err = a.WithClient(func(c *client.Client) error {
		s, err = trafficread.StoredPreparedSpec(ctx, a.App, c)
		return err
	})
	return s, err
}

// checkVisible returns an error unless the user may read all decision records of the given namespace, or of
// every namespace if the argument is empty. The check prevents usage counts that are too low because some
// records are hidden from the user. For example, a user with the editor role sees the records of only some
// namespaces.
func checkVisible(t *trafficlog.Summary, namespace string) error {
	if t.Visible(namespace) {
		return nil
	}
	return cli.WithHint(errors.New("your editor role can read decision records only for your own namespaces"), "select one of your namespaces with -n, or ask a viewer or an admin to run this command")
}

// printCaveats writes to stderr a summary of the traffic that was read. It also warns about skipped input.
func (a runner) printCaveats(t *trafficlog.Summary) {
	a.Note("read %s", trafficread.SummaryText(t))
	for _, line := range trafficread.Caveats(t) {
		a.Note("warning: %s", app.Printable(line))
	}
}
