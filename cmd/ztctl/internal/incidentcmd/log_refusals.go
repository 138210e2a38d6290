package incidentcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/internal/auditlog"
)

// serverRefusal is a rejected call and the ID of the server that rejected it.
type serverRefusal struct {
	Server string `json:"server"`
	refusals.Record
}

func (a runner) newLogRefusals() *cobra.Command {
	var limit uint32
	period := app.Period{ZeroMeansAll: true}
	var who, from string
	cmd := &cobra.Command{
		Use:   "refusals",
		Short: "Show rejected API calls, with the caller, source address and count",
		Example: `  ztctl log refusals --since 1h
  ztctl log refusals --from 192.0.2.7 -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.logRefusals(cmd.Context(), int(limit), func(r refusals.Record) bool {
				return period.Overlaps(r.First, r.Last) && strings.Contains(r.Who, who) && strings.Contains(r.From, from)
			})
		},
	}
	f := cmd.Flags()
	f.StringVar(&who, "who", "", "show only calls from callers whose SPIFFE ID contains this `TEXT`")
	f.StringVar(&from, "from", "", "show only rejected calls whose source address contains this `TEXT`")
	period.Flags(cmd, "show only rejected calls from this `PERIOD`: a duration such as 7d, or a start time")
	f.Uint32Var(&limit, "limit", 20, "maximum number of rows to show, newest first")
	return cmd
}

func (a runner) logRefusals(ctx context.Context, limit int, wanted func(refusals.Record) bool) error {
	return a.WithClient(func(c *client.Client) error {
		servers, err := a.allServers(ctx, c)
		if err != nil {
			return err
		}
		var output struct {
			Refusals []serverRefusal `json:"refusals"`
		}
		output.Refusals = []serverRefusal{}
		var errs []error                 // errors from servers that did not respond; results from the other servers are still shown
		addressOf := map[string]string{} // keyed by server ID, because a server may have two addresses
		for _, s := range servers {
			_, _, err := auditlog.ReadRefusals(ctx, s, func(id string, line []byte) error {
				if addressOf[id] == "" {
					addressOf[id] = s.Address
				}
				r, err := refusals.Read(line)
				if err == nil && wanted(r) && addressOf[id] == s.Address {
					output.Refusals = append(output.Refusals, serverRefusal{id, r})
				}
				return err
			})
			if err != nil {
				errs = append(errs, fmt.Errorf("server %s: %w", s.Address, err))
			}
		}
		a.Found(len(output.Refusals))
		slices.SortStableFunc(output.Refusals, func(x, y serverRefusal) int { return y.Last.Compare(x.Last) })
		output.Refusals = output.Refusals[:min(len(output.Refusals), limit)]
		err = a.Print(output, func() error {
			return a.PrintTable("LAST COUNT SINCE SERVER WHO FROM WHAT CODE REASON", refusalRows(output.Refusals))
		})
		return errors.Join(append(errs, err)...)
	})
}

func refusalRows(all []serverRefusal) (rows [][]string) {
	for _, r := range all {
		what := methodName(r.What)
		if r.Lost > 0 {
			what += fmt.Sprintf(" (and %d earlier calls that could not be recorded)", r.Lost)
		}
		rows = append(rows, []string{
			r.Last.UTC().Format(time.RFC3339), strconv.FormatUint(r.Count, 10), r.First.UTC().Format(time.RFC3339),
			r.Server[:min(len(r.Server), 8)], controlName(r.Who), r.From, what, r.Code, r.Reason,
		})
	}
	return rows
}
