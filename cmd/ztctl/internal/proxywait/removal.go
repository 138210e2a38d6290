package proxywait

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A Removal is the result of a command that has removed access without applying a spec.
type Removal struct {
	// What names the change in messages, as in "the logout".
	What string
	// Either Revision or Change identifies the change. If neither is set, the servers offer no receipt.
	Revision uint64
	Change   *ztv1.LogChange
	// Output is the command's result in JSON and YAML. It must be encoded as an object, which gains the key "receipt".
	Output any
	// Print, which may be nil, prints the command's result as text.
	Print func() error
}

// AwaitRemoval is like Await for a Removal.
func AwaitRemoval(ctx context.Context, a *app.App, c *client.Client, w Options, r Removal) error {
	if r.Print == nil {
		r.Print = func() error { return nil }
	}
	if w.Skip || r.Revision == 0 && r.Change == nil {
		if !w.Skip {
			a.Note("warning: the servers offer no receipt for %s; run \"ztctl status\" to check that the proxies are connected", r.What)
		}
		return a.Print(r.Output, r.Print)
	}
	table := a.Settings.Output == "table"
	if table {
		if err := r.Print(); err != nil {
			return err
		}
	}
	receipt, err := AwaitReceipt(ctx, a, c, &ztv1.WatchReceiptRequest{Revision: r.Revision, Change: r.Change}, w.Timeout)
	if table {
		if perr := PrintReceipt(a, receipt); perr != nil {
			return perr
		}
	} else if perr := printWithReceipt(a, r.Output, receipt); perr != nil {
		return perr
	}
	switch {
	case err != nil:
		return app.WithExitCode(app.ExitUnconfirmed, fmt.Errorf("%s is committed, but its receipt cannot be read: %w", r.What, a.ExplainError(err)))
	case !receipt.GetComplete():
		return UnconfirmedError(r.What, receipt)
	case table && receipt.GetCounts().GetAffected() > 0:
		fmt.Fprintf(a.Out, "%s is confirmed %s\n", r.What, confirmedText(receipt))
	}
	return nil
}

// printWithReceipt prints an object with an additional key for a receipt.
func printWithReceipt(a *app.App, output any, receipt *ztv1.WatchReceiptResponse) error {
	var object []byte
	var err error
	if m, ok := output.(proto.Message); ok {
		object, err = app.ToJSON(m)
	} else {
		object, err = json.Marshal(output)
	}
	confirmed, err2 := app.ToJSON(receipt)
	if err := errors.Join(err, err2); err != nil {
		return err
	}
	object = bytes.TrimSpace(bytes.TrimSuffix(bytes.TrimSpace(object), []byte("}")))
	if len(object) > 1 {
		object = append(object, ',')
	}
	return a.PrintJSON(slices.Concat(object, []byte(`"receipt":`), confirmed, []byte("}")))
}

// Millis returns how long a gateway's server may wait for the proxies within one request.
func (w Options) Millis(a *app.App) uint32 {
	if w.Skip {
		return 0
	}
	return uint32(min(max(1, min(w.Timeout, a.Settings.RequestTimeout*3/4).Milliseconds()), 1<<31))
}

// UnconfirmedAtGateway returns the error for a change that a person has made through a gateway. The list of proxies is empty if
// the gateway or the servers are of an earlier release.
func UnconfirmedAtGateway(done string, proxies []string) error {
	text := done + ", but not every proxy has confirmed that yet"
	if len(proxies) > 0 {
		text += ": " + app.Printable(strings.Join(proxies, ", "))
	}
	return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(errors.New(text),
		"the proxies apply the change as soon as they can; an admin can check them with \"ztctl status\""))
}
